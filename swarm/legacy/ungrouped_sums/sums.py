"""Adapts the lanes and the owners of a secure sum to receipts, and to sums that stay masked on their way up."""

from collections.abc import Callable, Set
from contextlib import AbstractContextManager
from typing import Any

import numpy as np

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.legacy.ungrouped_sums.codes import WeightedParts
from swarm.legacy.ungrouped_sums.driver import UngroupedDriver, sums_stay_masked
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.reduce.attempt import Attempt
from swarm.reduce.exact_mean import SignedInput
from swarm.reduce.grouping import count_members
from swarm.reduce.kept_inputs import Derivation
from swarm.reduce.secure.masked_open_sums import MaskedOpenSums
from swarm.reduce.secure.phases import Code
from swarm.reduce.secure.sums import MaskedLane, MaskedOwner, MaskedSums
from swarm.sovereignty.permit import Permit
from swarm.vector.threads import compute, on_loop

_DataFrame = wire.Part | wire.Sum


class _LaneWithReceipts(MaskedLane):
    """A lane that hashes the parts and sums on it."""

    def __init__(
        self, stream: AuditedStream, driver: UngroupedDriver, remote_index: int, on_heard: Callable[[PeerId], None]
    ) -> None:
        super().__init__(stream, driver, remote_index, on_heard)
        self._note_sent = driver.note_sent
        self._note_received = driver.note_received
        self._unhashed: _DataFrame | None = None
        """The last part or sum that was received, until it has been hashed for the receipt."""

    async def send(self, frame: wire.Frame, permit: Permit | None = None) -> None:
        """Send a frame. A part or sum is hashed first, so that the owner's receipt can be checked."""
        if isinstance(frame, _DataFrame):
            await compute(len(frame.data), self._note_sent, self._remote_index, frame.chunk, frame.data)
        await super().send(frame, permit)

    async def receive(self, expected: Any, max_bytes: int) -> Any:
        # The previous part is hashed at exactly this point. An owner signs only for parts that it has added to a sum,
        # which it has done by the time it asks for the next frame. And reading that frame overwrites the part's bytes.
        previous = self._unhashed
        if previous is not None:
            data = previous.data
            await compute(len(data), self._note_received, self._remote_index, previous.chunk, data, self._outbox)
            self._unhashed = None

        frame = await super().receive(expected, max_bytes)
        self._unhashed = frame if isinstance(frame, _DataFrame) else None
        return frame


class UngroupedOpenSums(MaskedOpenSums):
    """Open sums that need the parts of all contributors."""

    def _add_sum(self, indices: Set[int], group_sum: wire.Sum) -> bool:
        if sums_stay_masked(self._run):
            return self._add_masked(group_sum.chunk, indices, group_sum.data)
        return super()._add_sum(indices, group_sum)

    def _is_masked(self, signed_input: SignedInput) -> bool:
        return sums_stay_masked(self._run) or super()._is_masked(signed_input)

    def copy_for_later(self, group_sum: wire.Sum) -> wire.Sum:
        raise ProtocolError("a secure sum from an heir: no owner is replaced there")

    def _check_contributors(self, group_sum: wire.Sum) -> None:
        """Accept any sum, because the voters refuse a value that lacks a contributor."""

    def _close_without_group(self, chunk: int, added: Set[int], absent: Set[int]) -> bool:
        names = ", ".join(self._roster.peers[index] for index in sorted(absent))
        on_loop(self._driver.fail, Code.INCOMPLETE, f"chunk {chunk} was closed without the parts of {names}")
        return False

    def take_masked(self, chunk: int) -> tuple[frozenset[int], bytes, Derivation]:
        """Close a sum that goes up still masked. Return the peers whose parts are in it, its bytes and its inputs."""
        sum_n = self._masked_sums.pop(chunk, None)
        counted = frozenset(self._masked_indices.pop(chunk, ()))
        open_sum = self._open_sums.pop(chunk, None)
        inputs = () if open_sum is None else tuple(open_sum.inputs)
        if sum_n is None:
            sum_n = np.zeros(self._run.grid.length(chunk), self._run.secure_codes.dtype)
        return counted, sum_n.tobytes(), Derivation(inputs)


class _UngroupedOwner(MaskedOwner):
    """An owner that never continues without a peer."""

    def members_behind(self, group_sum: wire.Sum) -> int:
        """Return the number of members that hide each update. If a sum is still masked, its whole group counts."""
        members = super().members_behind(group_sum)
        if members and sums_stay_masked(self._attempt.run):
            return count_members(self._attempt.roster, self._driver.masking_group)
        return members

    def _give_up_waiting(self, chunk: int, level: int) -> None:
        """Fail the secure sum if a chunk is incomplete at its last deadline. Self-masks may miss the earlier ones."""
        if level >= self._scope(chunk).level and not self._is_complete(chunk):
            self._fail_as_late(chunk, level)

    def _pass_up(self, chunk: int) -> None:
        if not sums_stay_masked(self._attempt.run):
            super()._pass_up(chunk)
            return
        assert isinstance(self._masked_sums, UngroupedOpenSums)
        counted, data, derivation = self._masked_sums.take_masked(chunk)
        self._queue_sum(wire.Sum(chunk, self._attempt.roster.bitmap(counted), memoryview(data)), derivation)


class UngroupedSums(MaskedSums):
    """The way in which an attempt adds up updates without groups. `PlainSums` describes the methods."""

    _parts_type = WeightedParts
    _open_sums_type = UngroupedOpenSums
    _owner_type = _UngroupedOwner

    def recovery_s(self, attempt: Attempt) -> float:
        return 0.0

    def lane(self, stream: AuditedStream, index: int) -> AbstractContextManager[AuditedStream]:
        assert isinstance(self.driver, UngroupedDriver)
        lane_type = _LaneWithReceipts if self.driver.needs_receipts(index) else MaskedLane
        return lane_type(stream, self.driver, index, self._attempt.on_heard)
