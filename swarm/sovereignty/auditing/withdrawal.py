"""Reports what the withdrawal of a data set affects: rounds, bases made from it, and the last base before them.

Pure: the report follows from the peers' records (sessions, decisions of the gate, the chain of commits). A round is
affected if it counted an update that a peer made while it used the data set. The commit record says which updates were
counted. Every base from the first affected round on is affected, since each is made from the one before. If it is not
known which peer some records belong to, all its updates count, so that no affected round is missed.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from swarm.identity.peer_id import PeerId
from swarm.sovereignty.permit import Decision
from swarm.sovereignty.trained import Session


@dataclass(frozen=True)
class Round:
    """One committed round."""

    number: int
    record: str
    """Hex digest of its commit record."""
    basis: str
    """The state before it and the attempt that was committed, as decisions name them."""
    state: str
    """Hex state digest after it."""
    peers: tuple[PeerId, ...]
    """Its roster: the peers that held the new base at once."""
    counted: frozenset[PeerId]
    """Peers whose updates are in at least one chunk."""


@dataclass(frozen=True)
class Trail:
    """One peer's records of its own training."""

    place: str
    """Where it was read, for messages."""
    peer: PeerId | None
    sessions: tuple[Session, ...]
    updates: tuple[tuple[int, Decision], ...]
    """Updates the gate let out, with the number of their entry in the ledger."""
    faults: tuple[str, ...] = ()
    """Faults in these records, in words."""


@dataclass(frozen=True)
class Contribution:
    """One counted update that was made from the data set."""

    round: int
    peer: PeerId | None


@dataclass(frozen=True)
class Base:
    """A Shared Base, by the round it came out of; round 0 is the charter's state 0."""

    round: int
    record: str
    """Hex digest of the commit record; empty for round 0."""
    state: str


@dataclass(frozen=True)
class Impact:
    """The report."""

    dataset: str
    artefacts: tuple[str, ...]
    """Ids of the data set on record, one for each content that it has had."""
    contributions: tuple[Contribution, ...]
    last_clean: Base
    affected: tuple[Base, ...]
    """Every base made from the data set, directly or through the base before."""
    holders: tuple[PeerId, ...]
    """Peers that were given one of these bases, as the rosters show."""
    faults: tuple[str, ...]


def impact(dataset: str, trails: Sequence[Trail], chain: Sequence[Round], zero: Base) -> Impact:
    """The report on a data set, for a chain of rounds that begins after `zero`."""
    contributions = tuple(
        Contribution(round_.number, trail.peer)
        for round_ in chain
        for trail in trails
        if _is_affected(dataset, trail, round_)
    )
    first = min((each.round for each in contributions), default=math.inf)
    bases = [Base(round_.number, round_.record, round_.state) for round_ in chain]
    clean = [zero, *(base for base in bases if base.round < first)]
    ids = {
        artefact.artifact_id
        for trail in trails
        for session in trail.sessions
        for artefact in session.data
        if artefact.source == dataset
    }
    return Impact(
        dataset=dataset,
        artefacts=tuple(sorted(ids)),
        contributions=contributions,
        last_clean=clean[-1],
        affected=tuple(base for base in bases if base.round >= first),
        holders=tuple(sorted({peer for round_ in chain if round_.number >= first for peer in round_.peers})),
        faults=tuple(fault for trail in trails for fault in trail.faults),
    )


def _is_affected(dataset: str, trail: Trail, round_: Round) -> bool:
    if trail.peer is not None and trail.peer not in round_.counted:
        return False
    for entry, decision in trail.updates:
        if (decision.round, decision.basis) != (round_.number, round_.basis):
            continue
        begun = [session for session in trail.sessions if session.entry <= entry]
        session = max(begun, key=lambda session: session.entry, default=None)
        if session is None or session.uses(dataset):  # an update outside every session may be of any data
            return True
    # So may a counted update of which the ledger has lost every trace.
    return trail.peer is not None and all(decision.round != round_.number for _, decision in trail.updates)
