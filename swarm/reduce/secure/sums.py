"""Adapts the ordinary all-reduce to secure aggregation.

A `Reduction` that is given `MaskedSums` instead of `PlainSums` routes its chunks in the same way, with three changes:

- Its *lanes*, the streams between senders and owners, also carry the signed *statements* of `driver.py`.
- Its owner sees only masked *parts*, which are chunks of single updates. It can read their sum once every contributor
  has revealed its *self-mask*.
- Within a masking group, only its coordinator decides that a peer is missing (`dropouts.py`).
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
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
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.masked_open_sums import MaskedOpenSums
from swarm.reduce.secure.outboxes import Statement
from swarm.reduce.secure.parts import MaskedParts
from swarm.reduce.secure.phases import Code
from swarm.sovereignty.permit import Permit
from swarm.vector.chunk_store import ChunkStore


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

    def __enter__(self) -> MaskedLane:
        self._outbox = self._driver.outboxes.open(self._remote_index)
        self._statement_task = asyncio.create_task(self._send_statements())
        return self

    def __exit__(self, *_: object) -> None:
        self._statement_task.cancel()

    async def send(self, frame: wire.Frame, permit: Permit | None = None) -> None:
        """Send a frame."""
        # The last result ends a lane, so it must not overtake a statement.
        while isinstance(frame, wire.ChunkResult) and not self._outbox.empty():
            await self._send_statement(self._outbox.get_nowait())
        await super().send(frame, permit)

    async def receive(self, expected: Any, max_bytes: int) -> Any:
        """Return the next frame of the expected type, passing any statements before it to the driver."""
        while True:
            frame = await super().receive(expected | Statement, max_bytes)
            if not isinstance(frame, Statement):
                return frame
            self._on_heard(self.remote)
            self._driver.receive(self._remote_index, frame)

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Ignore the limit, which assumes that parts and results share a link. Here, results come after all parts."""

    async def _send_statements(self) -> None:
        try:
            while True:
                await self._send_statement(await self._outbox.get())
        except StreamLostError:
            return  # the task that reads from the lane handles its loss
        finally:
            self._driver.outboxes.close(self._outbox)

    async def _send_statement(self, statement: Statement) -> None:
        # After a failure, not even a self-mask that is already queued may leave. The group may still learn the cause.
        if not self._driver.is_over or isinstance(statement, wire.PeersMissing):
            await super().send(statement)


class MaskedOwner(Owner):
    """An owner of masked parts, which closes a sum only when it has all parts and all self-masks that it needs."""

    def __init__(self, attempt: Attempt, open_sums: MaskedOpenSums, driver: SecureSumDriver) -> None:
        super().__init__(attempt, open_sums)
        self._masked_sums = open_sums
        self._driver = driver
        self._closable = set(attempt.plan.owned(attempt.index))
        """The chunks that may close. An inherited one must not before the neighbours were asked for its result."""

    async def close_by_deadline(self, chunks: Sequence[int]) -> None:
        self._closable.update(chunks)
        await super().close_by_deadline(chunks)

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

    def _give_up_waiting(self, chunk: int, level: int) -> None:
        """Fail the group's sum if it is not open by a deadline. Other groups are waited for as in a plain mean."""
        if not self._masked_sums.may_close(self._scope_indices(chunk)):
            self._fail_as_late(chunk, level)
        if not self._driver.has_left:
            super()._give_up_waiting(chunk, level)

    def _fail_as_late(self, chunk: int, level: int) -> None:
        waited_s = self._attempt.closes_after_s(level)
        peers = ", ".join(self._attempt.roster.peers[index] for index in sorted(self._missing(chunk)))
        self._driver.fail(Code.TOO_LATE, f"after {waited_s:.1f} s parts or self-masks are missing: {peers}")

    def _is_complete(self, chunk: int) -> bool:
        """Return whether a sum has all its parts and self-masks, including this peer's own self-mask."""
        if self._driver.has_left or chunk not in self._closable or not super()._is_complete(chunk):
            return False
        return self._masked_sums.may_close(self._scope_indices(chunk))

    def _finish(self, chunk: int) -> None:
        is_valid = self._masked_sums.unmask(chunk, self._scope_indices(chunk))
        if is_valid:
            super()._finish(chunk)


class MaskedSums(PlainSums):
    """The way in which an attempt adds up updates under secure aggregation. `PlainSums` describes the methods."""

    _parts_type: type[MaskedParts] = MaskedParts
    _open_sums_type: type[MaskedOpenSums] = MaskedOpenSums
    _owner_type: type[MaskedOwner] = MaskedOwner

    def __init__(
        self,
        run: Run,
        roster: Roster,
        contribution: Contribution | None,
        driver: SecureSumDriver,
        store: ChunkStore,
        kept: KeptInputs | None,
    ) -> None:
        parts = self._parts_type(run, contribution, driver, store)
        self._masked_sums = self._open_sums_type(run, roster, driver, parts, kept)
        super().__init__(parts, self._masked_sums)
        self.driver = driver

    def create_owner(self, attempt: Attempt) -> MaskedOwner:
        self._attempt = attempt
        self._owner = self._owner_type(attempt, self._masked_sums, self.driver)
        return self._owner

    def recovery_s(self, attempt: Attempt) -> float:
        """Return the time in which a masking group can drop late peers, send their chunks again, and open its sum."""
        return 2 * attempt.answer_limit_s + attempt.limit_s + attempt.opening_limit_s

    def begin(self, abandon: Callable[[str], None], drop_peer: Callable[[int], None]) -> None:
        driver = self.driver
        attempt = self._attempt
        driver.on_change = self._on_driver_change
        driver.on_missing = drop_peer
        driver.on_end = abandon
        if driver.has_left:  # a lane that was already waiting has been served first
            abandon("the secure sum failed before it began")
        driver.start()
        if driver.contributes and self.delivery.contribution is None:
            # The other peers' pairwise masks cannot cancel without this peer's parts.
            driver.leave(Code.INCOMPLETE, "the update that this peer's join announced is withheld, spent or gone")
        driver.watch_for_dropouts(
            parts_limit_s=attempt.limit_s,
            answer_limit_s=attempt.answer_limit_s,
            opening_limit_s=attempt.opening_limit_s,
        )

    def _on_driver_change(self) -> None:
        if self.driver.opening is not None or self.driver.is_over:
            self._owner.close_complete_sums()
        self._attempt.changed.fire()

    def lane(self, stream: AuditedStream, index: int) -> AbstractContextManager[AuditedStream]:
        if index not in self._attempt.plan.neighbours(self.driver.index):
            return super().lane(stream, index)  # groups exchange only opened sums and results
        return MaskedLane(stream, self.driver, index, self._attempt.on_heard)

    async def agree_on_loss(self, owner: int, reason: str) -> None:
        """Wait for the coordinator's decision, because all parts of a chunk must go to the same owner."""
        driver = self.driver
        if not driver.awaits_list or owner not in self._attempt.plan.neighbours(driver.index):
            return
        driver.note_lost(owner, reason)
        while driver.awaits_list and owner not in driver.missing:
            await self._attempt.changed.wait()

    def continue_without(self, index: int, reason: str) -> bool:
        self.driver.note_lost(index, reason)
        return not self.driver.has_left

    def end_attempt(self) -> None:
        self.driver.end_attempt()

    def close(self) -> None:
        super().close()
        self.driver.close()
