"""Reports what the withdrawal of a data set affects: rounds, bases made from it, and the last base before them.

Pure: the report follows from the peers' records (sessions, decisions of the gate, the chain of commits). A round is
affected if it counted an update that a peer made while it used the data set. The commit record says which updates were
counted. Every base from the first affected round on is affected, since each is made from the one before.

The commit records are signed and complete, while a peer's own records can be lost or come from a backup. So a counted
update of the member is clean only if a state folder shows that it was made from other data.
"""

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from swarm.identity.peer_id import PeerId
from swarm.sovereignty.permit import Decision
from swarm.sovereignty.sessions import Session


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
    stray_sessions: tuple[Session, ...] = ()
    """Those of `sessions` that the ledger does not have, so that their entry numbers mean nothing."""
    lost_sessions: tuple[int, ...] = ()
    """The entries of the ledger at which a session began whose line is gone."""

    def session_at(self, entry: int) -> Session | None:
        """Returns the session in which an entry of the ledger was written; None if that is not known."""
        begun = [each for each in self.sessions if each.entry <= entry and each not in self.stray_sessions]
        session = max(begun, key=lambda each: each.entry, default=None)
        if session is None or any(session.entry < lost <= entry for lost in self.lost_sessions):
            return None
        return session


@dataclass(frozen=True)
class Contribution:
    """One counted update that was made from the data set, or may have been."""

    round: int
    peer: PeerId | None
    is_assumed: bool = False
    """True if no state folder shows which data the update was made from."""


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
    missing_peers: tuple[PeerId, ...] = ()
    """The member's peers that have a counted update, but no trail. All their updates count as affected."""


class _Origin(Enum):
    """What an update was made from."""

    DATA_SET = auto()
    OTHER_DATA = auto()
    UNKNOWN = auto()


def assess_impact(
    dataset: str, trails: Sequence[Trail], chain: Sequence[Round], zero: Base, member_peers: Collection[PeerId] = ()
) -> Impact:
    """Returns the report on a data set, for a chain of rounds that begins after `zero`.

    Args:
        member_peers: all peers that may have had the data set, with or without a trail.
    """
    with_trail = {trail.peer for trail in trails if trail.peer is not None}
    suspects = with_trail.union(member_peers)
    contributions = tuple(each for round_ in chain for each in _contributions(dataset, trails, suspects, round_))
    missing_peers = {each.peer for each in contributions if each.peer is not None} - with_trail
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
        missing_peers=tuple(sorted(missing_peers)),
    )


def _contributions(
    dataset: str, trails: Sequence[Trail], suspects: Collection[PeerId], round_: Round
) -> Iterator[Contribution]:
    """Yields the updates of one round that were, or may have been, made from the data set."""
    for peer in sorted(round_.counted.intersection(suspects)):
        # A peer may have several trails, such as its folder and a backup. One that knows the update is enough.
        origins = {origin for trail in trails if trail.peer == peer for origin in _origins(dataset, trail, round_)}
        if _Origin.DATA_SET in origins:
            yield Contribution(round_.number, peer)
        elif _Origin.OTHER_DATA not in origins:
            yield Contribution(round_.number, peer, is_assumed=True)
    # If the owner of a trail is not known, nothing tells which of its updates were counted, so all of them are.
    origins = {origin for trail in trails if trail.peer is None for origin in _origins(dataset, trail, round_)}
    if origins - {_Origin.OTHER_DATA}:
        yield Contribution(round_.number, None, is_assumed=_Origin.DATA_SET not in origins)


def _origins(dataset: str, trail: Trail, round_: Round) -> Iterator[_Origin]:
    """Yields the origin of each update that a trail has for the committed attempt of a round."""
    for entry, decision in trail.updates:
        if (decision.round, decision.basis) != (round_.number, round_.basis):
            continue
        session = trail.session_at(entry)
        if session is None:
            yield _Origin.UNKNOWN
        else:
            yield _Origin.DATA_SET if session.uses(dataset) else _Origin.OTHER_DATA
