"""A peer of the pilot: its `tapestry peer` process, and what its events and its ledger say.

A ledger is its owner's own record. Other peers hold signed heads of it, and `summarize_outbound_traffic` audits it against them.
Functions that read a ledger raise StateError if they cannot.
"""

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, TypeVar, cast

import msgspec

from peers.demo.commands import Command
from peers.demo.members import PilotMember
from peers.demo.result import LedgerDuring, Left, MaskedWire, PeerPrivacy, RoundRecord, Spending
from swarm import events
from swarm.events.tail import LOG_NAME, Tail
from swarm.identity.peer_id import parse_peer_id
from swarm.net import wire
from swarm.net.audited import DIRECTORY
from swarm.sovereignty.auditing.audit import audit
from swarm.sovereignty.ledger import DECIDED_BY, LEDGER_NAME, Entry, read_entries, read_lines
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.uses import Privacy
from swarm.vector.grid import Grid

E = TypeVar("E")
_MASKED_BYTES = 2
"""Bytes of a masked element. The codec of plain updates takes a little more than half of that."""


@dataclass(eq=False)
class PilotPeer:
    """A peer and its events so far."""

    id: str
    member: PilotMember
    key: Path
    state: Path
    command: Command
    seen: list[events.Stamped] = field(default_factory=list[events.Stamped])
    is_killed: bool = False

    def __post_init__(self) -> None:
        self.region = self.member.region.name
        self.ledger = self.state / LEDGER_NAME
        self.round = 0
        """The last round whose record this peer has seen."""
        self.digest = ""
        """Hex digest of the state that the peer holds."""
        self._log = Tail(self.state / LOG_NAME)

    def new_events(self) -> list[events.AnyEvent]:
        """Reads the events since the last call."""
        lines = self._log.lines()
        while self._log.has_more:
            lines += self._log.lines()
        new = [events.decode_line(line) for line in lines]
        self.seen += new
        for stamped in new:
            match event := stamped.event:
                case events.StateReady(digest=digest) | events.RoundCommitted(state_digest=digest):
                    self.round, self.digest = event.round, digest
                case events.RoundEmpty():
                    self.round = event.round
                case _:
                    pass
        return [stamped.event for stamped in new]

    def of(self, kind: type[E]) -> list[E]:
        return [stamped.event for stamped in self.seen if isinstance(stamped.event, kind)]

    def last(self, kind: type[E]) -> E | None:
        return next((stamped.event for stamped in reversed(self.seen) if isinstance(stamped.event, kind)), None)


def collect_rounds(peers: Iterable[PilotPeer]) -> tuple[RoundRecord, ...]:
    """All rounds with updates. The times of a round are those of the first peer in `peers` that saw its commit."""
    records: dict[int, RoundRecord] = {}
    for peer in peers:
        forming = {(event.round, event.attempt): event.form_s for event in peer.of(events.RosterReady)}
        reducing = {(event.round, event.attempt): event.reduce_s for event in peer.of(events.Reduced)}
        for event in peer.of(events.RoundCommitted):
            attempt = event.round, event.attempt
            times = {"form_s": forming.get(attempt, 0.0), "reduce_s": reducing.get(attempt, 0.0)}
            records.setdefault(event.round, msgspec.convert(msgspec.structs.asdict(event) | times, RoundRecord))
    return tuple(records[number] for number in sorted(records))


def summarize_privacy(member: str, happened: Iterable[events.AnyEvent]) -> PeerPrivacy:
    """One peer's protections and their cost, from its events."""
    last: dict[type, Any] = {type(event): event for event in happened}
    policy, end = last.get(events.PolicyInForce), last.get(events.PrivacyBudgetSpent)
    protections = policy.privacy if policy and policy.privacy else (Privacy.LICENCE.value,)
    spent = msgspec.convert(last.get(events.PrivacySpent), Spending | None, from_attributes=True)
    return PeerPrivacy(member=member, protections=protections, spent=spent, ended_in_round=end and end.round)


class Destination(StrEnum):
    """Destination of a frame, seen from the sender's region."""

    ABROAD = "to other regions"
    HOME = "inside the region"
    BOOTSTRAP = "to the bootstrap node"
    DIRECTORY = "to the directory"
    ELSEWHERE = "elsewhere"


def count_masked_frames(
    ledgers: Mapping[str, Path],
    regions: Mapping[str, str],
    grid: Grid,
    circles: Mapping[str, tuple[int, ...]],
    ended: Iterable[events.SecureSumEnded],
    kinds: Collection[Kind] = (Kind.UPDATE,),
) -> MaskedWire:
    """Counts the frames that a run of secure sums sent. `ledgers` and `regions` are by peer.

    `kinds` are those that must be masked. Where all regions mask together, a region's sum is one of them.
    """
    sizes: set[int] = set()
    for chunk in range(grid.chunks):
        content = cast(memoryview, bytes(_MASKED_BYTES * grid.length(chunk)))  # encodes as a memoryview does
        sizes |= {len(wire.encode(frame)) for frame in (wire.Part(chunk, content), wire.Sum(chunk, b"\0", content))}
    sent = [(peer, entry) for peer, ledger in ledgers.items() for entry in _sent(ledger)]
    parts = [(peer, entry) for peer, entry in sent if entry.kind in kinds]
    masked = [entry.bytes for _, entry in parts if entry.bytes in sizes]
    return MaskedWire(
        masked_parts=len(masked),
        masked_bytes=sum(masked),
        other_parts=len(parts) - len(masked),
        parts_abroad=sum(regions.get(entry.peer) != regions[peer] for peer, entry in parts),
        self_masks=sum(entry.kind == Kind.MASK for _, entry in sent),
        circles=dict(circles),
        ended=dict(Counter(event.code for event in ended)),
    )


def ledger_digests(peers: Sequence[PilotPeer]) -> dict[str, str]:
    """Hex SHA-256 of each peer's ledger file."""
    return {peer.id: hashlib.sha256(b"".join(read_lines(peer.ledger))).hexdigest() for peer in peers}


def summarize_outbound_traffic(
    peers: Sequence[PilotPeer], bootstrap_id: str, before: Mapping[str, str]
) -> dict[str, Left]:
    """By region, the bytes that its peers sent, and their ledgers now beside the `ledger_digests` of `before`."""
    after, found = ledger_digests(peers), dict[str, Left]()
    for peer in peers:
        places = {other.id: Destination.HOME if other.region == peer.region else Destination.ABROAD for other in peers}
        places |= {bootstrap_id: Destination.BOOTSTRAP, DIRECTORY: Destination.DIRECTORY}
        left = found.setdefault(peer.region, Left(by_kind=Counter(), by_place=Counter(), ledgers={}))
        for entry in _sent(peer.ledger):
            left.by_kind[entry.kind] += entry.bytes
            left.by_place[places.get(entry.peer, Destination.ELSEWHERE)] += entry.bytes
        seen = audit(peer.ledger, [other.state for other in peers if other is not peer], parse_peer_id(peer.id))
        left.ledgers[peer.id] = LedgerDuring(
            entries=seen.entries, root=seen.root, verdict=seen.verdict, before=before[peer.id], after=after[peer.id]
        )
    return found


def _sent(ledger: Path) -> Iterator[Entry]:
    """The entries of frames, without the gate's decisions."""
    return (entry for entry in read_entries(ledger) if entry.peer != DECIDED_BY)
