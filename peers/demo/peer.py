"""Observes the peers of the demo's run, the *pilot*, from outside, and summarizes their events and ledgers.

Each peer is a `tapestry join` process that writes an event log and a ledger to its state folder. A ledger is the peer's
own account of the messages, or *frames*, that it sent. Other peers keep signed hashes of it, against which
`summarize_outbound_traffic` audits it. The functions that read a ledger raise `StateError` if they cannot.

The pilot uses secure aggregation, in which peers hide their updates under *masks* that cancel in the sum of a group.
"""

import hashlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, cast

import msgspec

from peers.demo.commands import Command
from peers.demo.members import PilotMember
from peers.demo.result import LedgerDuring, Left, MaskedWire, PeerPrivacy, RoundRecord, Spending
from swarm import events
from swarm.events.tail import LOG_NAME, Tail
from swarm.identity.key import Identity
from swarm.identity.peer_id import parse_peer_id
from swarm.net import wire
from swarm.net.audited import DIRECTORY
from swarm.sovereignty.auditing.audit import audit
from swarm.sovereignty.ledger import DECIDED_BY, LEDGER_NAME, Entry, read_entries, read_lines
from swarm.sovereignty.permit import Kind
from swarm.sovereignty.uses import Privacy
from swarm.vector.grid import Grid

_DIGEST_BYTES = 32


@dataclass(eq=False)
class PilotPeer:
    """A peer process that the pilot has started, and the events that it has logged so far."""

    id: str
    member: PilotMember
    key: Path
    state: Path
    """The peer's state folder."""
    command: Command
    history: list[events.Stamped] = field(default_factory=list[events.Stamped])
    """All events that `read_new_events` has read, oldest first."""
    is_killed: bool = False

    def __post_init__(self) -> None:
        self.region = self.member.region.name
        self.ledger = self.state / LEDGER_NAME
        self.round = 0
        """The last round whose record this peer has seen."""
        self.digest = ""
        """The hex digest of the state that the peer holds."""
        self._log = Tail(self.state / LOG_NAME)

    def read_new_events(self) -> list[events.AnyEvent]:
        """Return the events logged since the last call, and update `history`, `round` and `digest` from them."""
        lines = self._log.lines()
        while self._log.has_more:
            lines += self._log.lines()
        stamped_events = [events.decode_line(line) for line in lines]
        self.history += stamped_events

        new_events = [stamped.event for stamped in stamped_events]
        for event in new_events:
            match event:
                case events.StateReady(digest=digest) | events.RoundCommitted(state_digest=digest):
                    self.round = event.round
                    self.digest = digest
                case events.RoundEmpty():
                    self.round = event.round
                case _:
                    pass
        return new_events

    def find_events[EventT](self, event_type: type[EventT]) -> list[EventT]:
        """Return all events of this type in the history, oldest first."""
        return [stamped.event for stamped in self.history if isinstance(stamped.event, event_type)]

    def find_last_event[EventT](self, event_type: type[EventT]) -> EventT | None:
        """Return the latest event of this type in the history, or None if there is none."""
        for stamped in reversed(self.history):
            if isinstance(stamped.event, event_type):
                return stamped.event
        return None


def collect_rounds(peers: Iterable[PilotPeer]) -> tuple[RoundRecord, ...]:
    """Return all committed rounds that had updates, in order.

    The timings of a round are those of the first peer in `peers` that saw its commit.
    """
    records: dict[int, RoundRecord] = {}
    for peer in peers:
        form_s = {(event.round, event.attempt): event.form_s for event in peer.find_events(events.RosterReady)}
        reduce_s = {(event.round, event.attempt): event.reduce_s for event in peer.find_events(events.Reduced)}
        for event in peer.find_events(events.RoundCommitted):
            attempt = (event.round, event.attempt)
            timings = {"form_s": form_s.get(attempt, 0.0), "reduce_s": reduce_s.get(attempt, 0.0)}
            record = msgspec.convert(msgspec.structs.asdict(event) | timings, RoundRecord)
            records.setdefault(event.round, record)
    return tuple(records[round_number] for round_number in sorted(records))


def summarize_privacy(member: str, peer_events: Iterable[events.AnyEvent]) -> PeerPrivacy:
    """Return the protections that one peer's events report, and the privacy budget that the peer has spent."""
    latest_by_type: dict[type, Any] = {type(event): event for event in peer_events}

    policy = latest_by_type.get(events.PolicyInForce)
    protections = (Privacy.LICENCE.value,)
    if policy is not None and policy.privacy:
        protections = policy.privacy

    spent = msgspec.convert(latest_by_type.get(events.PrivacySpent), Spending | None, from_attributes=True)
    exhaustion = latest_by_type.get(events.PrivacyBudgetSpent)
    ended_in_round = None if exhaustion is None else exhaustion.round
    return PeerPrivacy(member=member, protections=protections, spent=spent, ended_in_round=ended_in_round)


class Destination(StrEnum):
    """Where a frame went, as seen from the sender's region. The values are row labels in the report."""

    ABROAD = "to other regions"
    HOME = "inside the region"
    BOOTSTRAP = "to the bootstrap node"
    DIRECTORY = "to the directory"  # the DHT
    ELSEWHERE = "elsewhere"


def count_masked_frames(
    ledgers: Mapping[str, Path],
    regions: Mapping[str, str],
    grid: Grid,
    group_sizes: Mapping[str, tuple[int, ...]],
    failed_sums: Iterable[events.SecureSumEnded],
    element_bytes: int = 2,
) -> MaskedWire:
    """Count the masked and the other frames that the peers' ledgers list for a run with secure sums.

    A frame counts as masked if it has exactly the length of a masked chunk.

    Args:
        ledgers: The ledger file of each peer.
        regions: The region of each peer.
        grid: The division of the model into chunks.
        group_sizes: For each masking group, the number of members in its sum in every round.
        failed_sums: The events of the secure sums that ended without a result.
        element_bytes: The size of a masked element. A plain chunk has another length, because it carries scales.
    """
    masked_sizes = _masked_frame_sizes(grid, element_bytes)
    masked_parts = 0
    masked_bytes = 0
    other_parts = 0
    parts_abroad = 0
    self_masks = 0
    for sender, ledger in ledgers.items():
        for entry in _read_sent_frames(ledger):
            if entry.kind == Kind.MASK:  # the frame reveals a self-mask, which does not cancel in the sum
                self_masks += 1
            if entry.kind != Kind.UPDATE:
                continue

            if entry.bytes in masked_sizes:
                masked_parts += 1
                masked_bytes += entry.bytes
            else:
                other_parts += 1
            if regions.get(entry.peer) != regions[sender]:
                parts_abroad += 1

    return MaskedWire(
        masked_parts=masked_parts,
        masked_bytes=masked_bytes,
        other_parts=other_parts,
        parts_abroad=parts_abroad,
        self_masks=self_masks,
        circles=dict(group_sizes),
        ended=dict(Counter(event.code for event in failed_sums)),
    )


def ledger_digests(peers: Sequence[PilotPeer]) -> dict[str, str]:
    """Return the hex SHA-256 of each peer's ledger file, by peer ID."""
    return {peer.id: hashlib.sha256(b"".join(read_lines(peer.ledger))).hexdigest() for peer in peers}


def summarize_outbound_traffic(
    peers: Sequence[PilotPeer], bootstrap_id: str, digests_before: Mapping[str, str]
) -> dict[str, Left]:
    """Return, for each region, the bytes that its peers sent and the results of auditing their ledgers.

    Args:
        digests_before: The `ledger_digests` from before the builds, which the result pairs with the current ones.
    """
    digests_after = ledger_digests(peers)
    traffic_by_region: dict[str, Left] = {}
    for peer in peers:
        destinations: dict[str, Destination] = {}
        for other in peers:
            destinations[other.id] = Destination.HOME if other.region == peer.region else Destination.ABROAD
        destinations[bootstrap_id] = Destination.BOOTSTRAP
        destinations[DIRECTORY] = Destination.DIRECTORY

        traffic = traffic_by_region.setdefault(peer.region, Left(by_kind=Counter(), by_place=Counter(), ledgers={}))
        for entry in _read_sent_frames(peer.ledger):
            traffic.by_kind[entry.kind] += entry.bytes
            traffic.by_place[destinations.get(entry.peer, Destination.ELSEWHERE)] += entry.bytes

        notary_folders = [other.state for other in peers if other is not peer]
        report = audit(peer.ledger, notary_folders, parse_peer_id(peer.id))
        traffic.ledgers[peer.id] = LedgerDuring(
            entries=report.entries,
            root=report.root,
            verdict=report.verdict,
            before=digests_before[peer.id],
            after=digests_after[peer.id],
        )
    return traffic_by_region


def _masked_frame_sizes(grid: Grid, element_bytes: int) -> set[int]:
    """Return every length in bytes that a part with one masked chunk of `grid` can have, signed or not."""
    sender = Identity.generate()
    digest = bytes(_DIGEST_BYTES)
    sizes: set[int] = set()
    for chunk in range(grid.chunks):
        # The cast is safe, because bytes are encoded in the same way as a memoryview.
        content = cast(memoryview, bytes(element_bytes * grid.length(chunk)))
        statement = wire.seal(sender, wire.PartSent(digest.hex(), digest, chunk, digest))
        for frame in (wire.Part(chunk, content), wire.Part(chunk, content, statement)):
            sizes.add(len(wire.encode(frame)))
    return sizes


def _read_sent_frames(ledger: Path) -> Iterator[Entry]:
    """Return the ledger's entries for sent frames, without those for the policy gate's decisions."""
    return (entry for entry in read_entries(ledger) if entry.peer != DECIDED_BY)
