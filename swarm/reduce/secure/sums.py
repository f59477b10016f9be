"""Adapts the ordinary all-reduce to secure aggregation.

A `Reduction` that is given `MaskedSums` instead of `PlainSums` routes its chunks in the same way, with three changes:

- Its *lanes*, the streams between senders and owners, also carry the signed *statements* of `driver.py`.
- Its owner sees only masked *parts*, which are chunks of single updates. It can read their sum once every contributor
  has revealed its *self-mask*.
- The loss of any peer ends the attempt.
"""

import asyncio
import math
from collections.abc import Callable
from typing import Any

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.net.transport import StreamLostError
from swarm.reduce.attempt import Attempt, UpwardFrame
from swarm.reduce.delivery import Contribution
from swarm.reduce.kept_inputs import KeptInputs
from swarm.reduce.owner import Owner
from swarm.reduce.reduction import PlainSums
from swarm.reduce.secure.driver import SecureSumDriver, Statement
from swarm.reduce.secure.masked_open_sums import MaskedOpenSums
from swarm.reduce.secure.masking_groups import count_members
from swarm.reduce.secure.parts import MaskedParts
from swarm.reduce.secure.phases import Code
from swarm.sovereignty.permit import Permit
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.threads import compute

_DataFrame = wire.Part | wire.Sum


class MaskedLane(AuditedStream):
    """A lane that, inside its `with` block, also carries the statements of a secure sum, unseen by its user.

    Args:
        stream: The lane to wrap.
        driver: Supplies the outgoing statements, and gets the incoming ones.
        remote_index: The roster index of the peer at the other end.
        on_heard: Called with that peer's id whenever a statement arrives, as a sign that it is alive.
    """

    def __init__(
        self, stream: AuditedStream, driver: SecureSumDriver, remote_index: int, on_heard: Callable[[PeerId], None]
    ) -> None:
        super().__init__(
            stream._stream, stream._ledger, stream._standing_permit, stream._remote_release, stream._throttle
        )
        self.send_timeout_s = stream.send_timeout_s
        self._driver = driver
        self._remote_index = remote_index
        self._on_heard = on_heard
        self._unhashed: _DataFrame | None = None
        """The last part or sum that was received, until it has been hashed for the receipt."""

    def __enter__(self) -> "MaskedLane":
        self._outbox = self._driver.open_outbox(self._remote_index)
        self._statement_task = asyncio.create_task(self._send_statements())
        return self

    def __exit__(self, *_: object) -> None:
        self._statement_task.cancel()

    async def send(self, frame: wire.Frame, permit: Permit | None = None) -> None:
        """Send a frame. A part or sum is hashed first, so that the owner's receipt can be checked."""
        if isinstance(frame, _DataFrame):
            await compute(len(frame.data), self._driver.note_sent, self._remote_index, frame.chunk, frame.data)
        await super().send(frame, permit)

    async def receive(self, expected: Any, max_bytes: int) -> Any:
        """Return the next frame of the expected type, passing any statements before it to the driver."""
        # The previous part is hashed at exactly this point. An owner signs only for parts that it has added to a sum,
        # which it has done by the time it asks for the next frame. And reading that frame overwrites the part's bytes.
        previous = self._unhashed
        if previous is not None:
            note_received = self._driver.note_received
            data = previous.data
            await compute(len(data), note_received, self._remote_index, previous.chunk, data, self._outbox)
            self._unhashed = None

        while True:
            frame = await super().receive(expected | Statement, max_bytes)
            if not isinstance(frame, Statement):
                self._unhashed = frame if isinstance(frame, _DataFrame) else None
                return frame
            self._on_heard(self.remote)
            self._driver.receive(self._remote_index, frame)

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Ignore the limit, which assumes that parts and results share a link. Here, results come after all parts."""

    async def _send_statements(self) -> None:
        try:
            while True:
                statement = await self._outbox.get()
                if self._driver.is_over:
                    return  # after a failure, not even a self-mask that is already queued may leave
                await self.send(statement)
        except StreamLostError:
            return  # the task that reads from the lane handles its loss
        finally:
            self._driver.close_outbox(self._outbox)


class MaskedOwner(Owner):
    """An owner of masked parts, which closes a sum only when it has all parts and all self-masks that it needs."""

    def __init__(self, attempt: Attempt, open_sums: MaskedOpenSums, driver: SecureSumDriver) -> None:
        super().__init__(attempt, open_sums)
        self._masked_sums = open_sums
        self._driver = driver

    async def wait_for_window(self, chunk: int, frame: UpwardFrame) -> None:
        """Wait only until this peer owns the chunk.

        A plain owner holds back senders that are far ahead. That would deadlock here, because no sum closes before the
        last part has arrived.
        """
        while chunk not in self._attempt.results and chunk not in self._queue:
            await self._attempt.changed.wait()

    def awaited(self) -> dict[int, float]:
        """Return the awaited senders without time limits, because a self-mask has to wait for everyone's parts."""
        return dict.fromkeys(super().awaited(), math.inf)

    def members_behind(self, group_sum: wire.Sum) -> int:
        """Return the number of members that hide each update. If a sum is still masked, its whole group counts."""
        members = super().members_behind(group_sum)
        if members and self._driver.masking_groups.across_regions:
            return count_members(self._attempt.roster, self._driver.masking_group)
        return members

    def _give_up_waiting(self, chunk: int, level: int) -> None:
        """Fail the secure sum if a chunk is incomplete at its last deadline. Self-masks may miss the earlier ones."""
        if level >= self._scope(chunk).level and not self._is_complete(chunk):
            waited_s = self._attempt.closes_after_s(level)
            peers = ", ".join(self._attempt.roster.peers[index] for index in sorted(self._missing(chunk)))
            self._driver.fail(Code.TOO_LATE, f"after {waited_s:.1f} s parts or self-masks are missing: {peers}")

    def _is_complete(self, chunk: int) -> bool:
        """Return whether a sum has all its parts and self-masks, including this peer's own self-mask."""
        if self._driver.is_over or not super()._is_complete(chunk):
            return False
        return self._masked_sums.may_close(self._scope_indices(chunk))

    def _finish(self, chunk: int) -> None:
        is_valid = self._masked_sums.unmask(chunk, self._scope_indices(chunk))
        if is_valid:
            super()._finish(chunk)

    def _pass_up(self, chunk: int) -> None:
        if self._driver.masking_groups.across_regions:
            counted, data, derivation = self._masked_sums.take_masked(chunk)
            self._queue_sum(wire.Sum(chunk, self._attempt.roster.bitmap(counted), memoryview(data)), derivation)
        else:
            super()._pass_up(chunk)


class MaskedSums(PlainSums):
    """The way in which an attempt adds up updates under secure aggregation. `PlainSums` describes the methods."""

    def __init__(
        self,
        run: Run,
        roster: Roster,
        contribution: Contribution | None,
        driver: SecureSumDriver,
        store: ChunkStore,
        kept: KeptInputs | None,
    ) -> None:
        parts = MaskedParts(run, contribution, driver, roster.weights[driver.index], store)
        self._masked_sums = MaskedOpenSums(run, roster, driver, parts, kept)
        super().__init__(parts, self._masked_sums)
        self.driver = driver

    def create_owner(self, attempt: Attempt) -> MaskedOwner:
        self._attempt = attempt
        self._owner = MaskedOwner(attempt, self._masked_sums, self.driver)
        return self._owner

    def begin(self, abandon: Callable[[str], None]) -> None:
        self.driver.on_change = self._owner.close_complete_sums
        self.driver.on_end = abandon
        self.driver.start()
        if self.driver.contributes and self.delivery.contribution is None:
            # The other peers' pairwise masks cannot cancel without this peer's parts.
            self.driver.fail(Code.INCOMPLETE, "this peer's own gate lets nothing out")

    def lane(self, stream: AuditedStream, index: int) -> MaskedLane:
        return MaskedLane(stream, self.driver, index, self._attempt.on_heard)

    def continue_without(self, reason: str) -> bool:
        self.driver.fail(Code.MEMBER_LOST, reason)
        return False

    def close(self) -> None:
        super().close()
        self.driver.close()
