"""Finds out which of the uploaded bytes were needed, by comparing each frame of an update with the round's record.

Updates travel as *parts*, which are chunks of one member's update, and as *sums*, which are chunks of a group's. They
do so on *lanes*, the streams of one attempt's all-reduce. Such a frame was *needed* if all of this holds:

- Its attempt was committed, and the members' votes did not reject the result.
- The committed mean of its chunk includes every update in the frame.
- Its recipient has passed on a sum or a mean of that chunk.
- It arrived whole, and is the only copy that counts as needed.

All other frames of updates were *repeated*: they were sent again, or in vain. A frame that breaks off counts as far as
it got.
"""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field

from benchmarks.home.links import HostLink
from benchmarks.home.network import HomeEnd, HomeNetwork, kind_of
from benchmarks.home.scale import Scale
from benchmarks.memory_network import StreamEnd
from swarm.chain.records import Decided
from swarm.identity.peer_id import PeerId
from swarm.net import wire

AttemptId = tuple[int, wire.Ballot]
"""A round and a ballot."""
_FRAME_TYPES = {b"Part": wire.Part, b"Sum": wire.Sum, b"ChunkResult": wire.ChunkResult}


@dataclass(frozen=True)
class _Delivery:
    """A part or a sum that has arrived."""

    sender: PeerId
    recipient: PeerId
    chunk: int
    contributors: bytes | None
    """The bitmap of a sum, or None for a part."""
    size_bytes: float


@dataclass
class _AttemptTraffic:
    update_bytes: float = 0.0
    deliveries: list[_Delivery] = field(default_factory=list[_Delivery])
    passed_on: set[tuple[PeerId, int]] = field(default_factory=set[tuple[PeerId, int]])
    """Each peer that has sent a sum or a mean, with the chunk."""


@dataclass(frozen=True, kw_only=True)
class UploadTotals:
    """The traffic of all rounds up to the last committed one."""

    all_bytes: float
    update_bytes: float
    repeated_bytes: float
    sums: int
    """The number of attempts in which updates were sent."""
    failed_sums: int


class Uploads:
    """The frames that members have sent, and the records that decide which of them were needed."""

    def __init__(self) -> None:
        self._all_bytes = 0.0
        self._attempts = defaultdict[AttemptId, _AttemptTraffic](_AttemptTraffic)
        self._records: dict[int, Decided] = {}

    def add_frame(
        self, attempt: AttemptId | None, sender: PeerId, recipient: PeerId, frame: bytes, size_bytes: float
    ) -> None:
        """Count a frame that has arrived. `attempt` is None unless its stream is a lane."""
        self.add_bytes(attempt, frame, size_bytes)
        frame_type = _FRAME_TYPES.get(kind_of(frame))
        if attempt is None or frame_type is None:
            return

        traffic = self._attempts[attempt]
        message = wire.decode(frame, frame_type)
        if not isinstance(message, wire.Part):
            traffic.passed_on.add((sender, message.chunk))
        if not isinstance(message, wire.ChunkResult):
            contributors = message.contributors if isinstance(message, wire.Sum) else None
            traffic.deliveries.append(_Delivery(sender, recipient, message.chunk, contributors, size_bytes))

    def add_bytes(self, attempt: AttemptId | None, frame: bytes, size_bytes: float) -> None:
        """Count this many sent bytes of a frame, which need not have arrived."""
        self._all_bytes += size_bytes
        if kind_of(frame) in (b"Part", b"Sum"):
            assert attempt is not None, "updates travel only on lanes"
            self._attempts[attempt].update_bytes += size_bytes

    def add_record(self, decided: Decided) -> None:
        self._records[decided.value.round] = decided

    def totals(self) -> UploadTotals:
        """Add up the attempts of all committed rounds."""
        update_bytes = 0.0
        needed_bytes = 0.0
        sums = 0
        failed_sums = 0
        for (round_number, ballot), traffic in self._attempts.items():
            decided = self._records.get(round_number)
            if decided is None or not traffic.update_bytes:
                continue
            sums += 1
            update_bytes += traffic.update_bytes
            if decided.roster.ballot == ballot and decided.counted:
                needed_bytes += _needed_bytes(traffic, decided)
            else:
                failed_sums += 1
        return UploadTotals(
            all_bytes=self._all_bytes,
            update_bytes=update_bytes,
            repeated_bytes=max(0.0, update_bytes - needed_bytes),
            sums=sums,
            failed_sums=failed_sums,
        )


def _needed_bytes(traffic: _AttemptTraffic, decided: Decided) -> float:
    """Return the size of the frames that have led to the means of a committed attempt."""
    roster = decided.roster
    counted_by_chunk = [frozenset(roster.contributors(bitmap)) for bitmap in decided.value.contributors]

    # Copies of a frame have the same key, so that only one of them counts.
    needed: dict[tuple[int, bool, frozenset[int]], float] = {}
    for delivery in traffic.deliveries:
        if delivery.contributors is None:
            included = frozenset({roster.index[delivery.sender]})
        else:
            included = frozenset(roster.contributors(delivery.contributors))
        was_used = (delivery.recipient, delivery.chunk) in traffic.passed_on
        if was_used and included <= counted_by_chunk[delivery.chunk]:
            needed[delivery.chunk, delivery.contributors is None, included] = delivery.size_bytes
    return sum(needed.values())


class ConsortiumNetwork(HomeNetwork):
    """A network of dialable machines, which reports to `uploads` what its streams carry."""

    def __init__(self, seed: int, scale: Scale, links: Mapping[PeerId, HostLink]) -> None:
        super().__init__(seed, scale, links)
        self.uploads = Uploads()

    def _pair(self, source: PeerId, target: PeerId, is_bulk: bool) -> tuple[StreamEnd, StreamEnd]:
        return _CountedEnd(self, source, target, is_bulk), _CountedEnd(self, target, source, is_bulk)


class _CountedEnd(HomeEnd):
    """One end of a stream, which counts its frames when they have left, and not when they are queued."""

    def __init__(self, network: ConsortiumNetwork, local: PeerId, remote: PeerId, is_bulk: bool) -> None:
        super().__init__(network, local, remote, None, is_bulk)
        self._uploads = network.uploads
        self.attempt: AttemptId | None = None

    def _deliver(self, sent_s: float) -> None:
        frame, size_bytes = self._queue[0]
        if kind_of(frame) == b"OpenReduce":
            opening = wire.decode(frame, wire.OpenReduce)
            assert isinstance(self.other, _CountedEnd)
            self.attempt = (opening.round, opening.ballot)
            self.other.attempt = self.attempt
        self._uploads.add_frame(self.attempt, self.local, self.remote, frame, size_bytes)
        super()._deliver(sent_s)

    def _drop_queue(self) -> None:
        if self._queue:
            frame, size_bytes = self._queue[0]
            directions = self._bottlenecks + self._processors
            remaining_bytes = max(direction.remaining_bytes(self._on_bottleneck_passed) for direction in directions)
            has_begun = remaining_bytes > 0
            if has_begun:
                self._uploads.add_bytes(self.attempt, frame, max(0.0, size_bytes - remaining_bytes))
        super()._drop_queue()
