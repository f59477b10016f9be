"""Works out which rounds and Shared Bases are affected when a member withdraws a data set, and the last clean base.

A round is affected if its commit record counts an update that a peer made while it was using the data set. Every base
from the first such round onwards is affected too, because each is made from the previous one. The inputs are the chain
of commit records and each peer's *trail*. That consists of its *sessions*, which name the data sets that it used after
each start, and of the ledger entries in which its data policy's gate let an update leave.

The commit records are signed and complete, whereas a trail can be lost or restored from an old backup. One of the
member's counted updates is therefore considered clean only if a trail shows that it was made from other data.

No trail can show that for a user's loop or a cluster's job, which reads its text by itself, whatever its policy names.
Its updates are clean only from its first start after the withdrawal, when the member has promised to keep the data out.
"""

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto

from swarm.identity.peer_id import PeerId
from swarm.sovereignty.artefacts import Artefact
from swarm.sovereignty.permit import Decision
from swarm.sovereignty.sessions import Session


@dataclass(frozen=True)
class Round:
    """One committed round."""

    number: int
    record: str
    """The digest of its commit record, in hex."""
    basis: str
    """The state before the round and the attempt that was committed, as decisions name them (`permit.basis_of`)."""
    state: str
    """The digest of the state after the round, in hex."""
    peers: tuple[PeerId, ...]
    """The peers in its roster, which all received the new base."""
    counted: frozenset[PeerId]
    """The peers whose updates count in at least one chunk."""


@dataclass(frozen=True)
class Trail:
    """What one state folder shows about its peer's training: the sessions, and the updates that left in them."""

    place: str
    """The location from which the trail was read, for messages."""
    peer: PeerId | None
    sessions: tuple[Session, ...]
    updates: tuple[tuple[int, Decision], ...]
    """The gate's permits for updates, each with the number of its ledger entry."""
    faults: tuple[str, ...] = ()
    """Descriptions of the inconsistencies in this trail."""
    stray_sessions: tuple[Session, ...] = ()
    """Those of `sessions` that the ledger does not mention, whose entry numbers are therefore meaningless."""
    lost_sessions: tuple[int, ...] = ()
    """The numbers of the ledger entries that begin a session whose line is missing."""
    withdrawal_entries: Mapping[str, int] = field(default_factory=dict[str, int])
    """The number of the first ledger entry that notes a withdrawal, by the withdrawal's id."""

    def session_at(self, entry: int) -> Session | None:
        """Return the session in which a ledger entry was written, or None if that is unknown."""
        earlier = [
            session for session in self.sessions if session.entry <= entry and session not in self.stray_sessions
        ]
        if not earlier:
            return None

        latest = max(earlier, key=lambda session: session.entry)
        if any(latest.entry < lost <= entry for lost in self.lost_sessions):
            return None
        return latest

    def follows_withdrawal(self, session: Session, withdrawal_id: str) -> bool:
        """Return whether the peer knew of a withdrawal when it began a session."""
        return self.withdrawal_entries.get(withdrawal_id, math.inf) < session.entry


@dataclass(frozen=True)
class Contribution:
    """One counted update that was made from the data set, or may have been."""

    round: int
    peer: PeerId | None
    is_assumed: bool = False
    """True if no state folder shows which data the update was made from."""
    is_text_unread: bool = False
    """True if that is because a loop or a job read the text by itself, and not because evidence is missing."""


@dataclass(frozen=True)
class Base:
    """A Shared Base, identified by the round that produced it. Round 0 stands for the initial weights."""

    round: int
    record: str
    """The digest of the commit record in hex, which is empty for round 0."""
    state: str


@dataclass(frozen=True)
class Impact:
    """The report on what the withdrawal of a data set affects."""

    dataset: str
    artefacts: tuple[str, ...]
    """The data set's artefact ids, one for each version of its content."""
    contributions: tuple[Contribution, ...]
    last_clean: Base
    affected: tuple[Base, ...]
    """Every base that was made from the data set, directly or through an earlier base."""
    holders: tuple[PeerId, ...]
    """The peers that received one of these bases, according to the rosters."""
    faults: tuple[str, ...]
    missing_peers: tuple[PeerId, ...] = ()
    """The member's peers that have a counted update, but no trail. All their updates count as affected."""


HasData = Callable[[Artefact], bool]
"""Returns whether one version of a data set contains any of the withdrawn data."""


class _Origin(Enum):
    """What an update was made from."""

    DATA_SET = auto()
    OTHER_DATA = auto()
    UNREAD_TEXT = auto()
    UNKNOWN = auto()


def assess_impact(
    dataset: str,
    trails: Sequence[Trail],
    chain: Sequence[Round],
    initial_base: Base,
    member_peers: Collection[PeerId] = (),
    has_data: HasData | None = None,
    *,
    withdrawal_id: str = "",
) -> Impact:
    """Return the report on the data set with this name.

    Args:
        chain: The committed rounds, in order.
        initial_base: The base from which the first of those rounds started.
        member_peers: All peers that may have had the data set, with or without a trail.
        has_data: Recognises the data under other names too. By default, only the name counts.
        withdrawal_id: The id under which the ledgers note this withdrawal.
    """

    def has_name(artefact: Artefact) -> bool:
        return artefact.source == dataset

    has_data = has_data or has_name
    peers_with_trail = {trail.peer for trail in trails if trail.peer is not None}
    suspects = peers_with_trail.union(member_peers)
    contributions: list[Contribution] = []
    for round_ in chain:
        contributions += _find_contributions(has_data, withdrawal_id, trails, suspects, round_)
    contributors = {contribution.peer for contribution in contributions if contribution.peer is not None}

    first_affected = min((contribution.round for contribution in contributions), default=math.inf)
    last_clean = initial_base
    affected: list[Base] = []
    holders: set[PeerId] = set()
    for round_ in chain:
        base = Base(round_.number, round_.record, round_.state)
        if round_.number < first_affected:
            last_clean = base
        else:
            affected.append(base)
            holders.update(round_.peers)

    artefact_ids: set[str] = set()
    faults: list[str] = []
    for trail in trails:
        faults += trail.faults
        for session in trail.sessions:
            artefact_ids.update(artefact.artifact_id for artefact in session.data if has_data(artefact))

    return Impact(
        dataset=dataset,
        artefacts=tuple(sorted(artefact_ids)),
        contributions=tuple(contributions),
        last_clean=last_clean,
        affected=tuple(affected),
        holders=tuple(sorted(holders)),
        faults=tuple(faults),
        missing_peers=tuple(sorted(contributors - peers_with_trail)),
    )


def _find_contributions(
    has_data: HasData, withdrawal_id: str, trails: Sequence[Trail], suspects: Collection[PeerId], round_: Round
) -> Iterator[Contribution]:
    """Yield the updates of one round that were, or may have been, made from the data set."""
    for peer in sorted(round_.counted.intersection(suspects)):
        # A peer may have several trails, such as its folder and a backup. One that knows the update is enough.
        origins = _find_origins(has_data, withdrawal_id, [trail for trail in trails if trail.peer == peer], round_)
        if _Origin.DATA_SET in origins:
            yield Contribution(round_.number, peer)
        elif _Origin.UNREAD_TEXT in origins:
            yield Contribution(round_.number, peer, is_assumed=True, is_text_unread=True)
        elif _Origin.OTHER_DATA not in origins:
            yield Contribution(round_.number, peer, is_assumed=True)

    # If a trail's owner is unknown, nothing shows which of its updates were counted, so assume that all of them were.
    origins = _find_origins(has_data, withdrawal_id, [trail for trail in trails if trail.peer is None], round_)
    if _Origin.DATA_SET in origins:
        yield Contribution(round_.number, None)
    elif _Origin.UNREAD_TEXT in origins:
        yield Contribution(round_.number, None, is_assumed=True, is_text_unread=True)
    elif _Origin.UNKNOWN in origins:
        yield Contribution(round_.number, None, is_assumed=True)


def _find_origins(has_data: HasData, withdrawal_id: str, trails: Sequence[Trail], round_: Round) -> set[_Origin]:
    """Return the origins of the updates that these trails have for the committed attempt of a round."""
    origins: set[_Origin] = set()
    for trail in trails:
        for entry, decision in trail.updates:
            if decision.round != round_.number or decision.basis != round_.basis:
                continue
            session = trail.session_at(entry)
            if session is None:
                origins.add(_Origin.UNKNOWN)
            elif any(map(has_data, session.data)):
                origins.add(_Origin.DATA_SET)
            elif session.is_text_unread and not trail.follows_withdrawal(session, withdrawal_id):
                origins.add(_Origin.UNREAD_TEXT)
            else:
                origins.add(_Origin.OTHER_DATA)
    return origins
