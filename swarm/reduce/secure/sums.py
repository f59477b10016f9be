"""Secure sums with the methods of `PlainSums`: owners see only masked parts, and the loss of one peer ends the attempt."""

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
from swarm.reduce.attempt import Attempt
from swarm.reduce.delivery import Contribution
from swarm.reduce.owner import Given, Owner
from swarm.reduce.reduction import PlainSums
from swarm.reduce.secure.driver import SecureSumDriver, Statement
from swarm.reduce.secure.masked_open_sums import MaskedOpenSums
from swarm.reduce.secure.masking_groups import count_members
from swarm.reduce.secure.parts import MaskedParts
from swarm.reduce.secure.phases import Code
from swarm.sovereignty.permit import Permit
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.turns import compute

_MASKED = wire.Part | wire.Sum


class MaskedLane(AuditedStream):
    """A stream to or from one seat. While its context is active, it also carries signed statements and receipts.

    An owner signs only for parts that it has added to a sum. A part has been added when the owner reads the next frame.
    """

    def __init__(
        self, stream: AuditedStream, stage: SecureSumDriver, participant: int, heard: Callable[[PeerId], None]
    ) -> None:
        """`heard` is called with the other end's peer id whenever a statement comes."""
        super().__init__(stream._stream, stream._ledger, stream._standing, stream._reads, stream._throttle)
        self.patience_s = stream.patience_s
        self._stage = stage
        self._participant = participant
        self._heard = heard
        self._unsigned: wire.Part | wire.Sum | None = None
        """The last masked part or sum, which has no receipt yet."""

    def __enter__(self) -> "MaskedLane":
        self._outbox = self._stage.outbox(self._participant)
        self._telling = asyncio.create_task(self._tell())
        return self

    def __exit__(self, *_: object) -> None:
        self._telling.cancel()

    async def send(self, frame: wire.Frame, permit: Permit | None = None) -> None:
        if isinstance(frame, _MASKED):
            await compute(len(frame.data), self._stage.note_sent, self._participant, frame.chunk, frame.data)
        await super().send(frame, permit)

    async def receive(self, expected: Any, max_bytes: int) -> Any:
        if (held := self._unsigned) is not None:
            await compute(len(held.data), self._stage.note_held, self._participant, held.chunk, held.data, self._outbox)
            self._unsigned = None
        while True:
            frame = await super().receive(expected | Statement, max_bytes)
            if not isinstance(frame, Statement):
                self._unsigned = frame if isinstance(frame, _MASKED) else None
                return frame
            self._heard(self.remote)
            self._stage.hear(self._participant, frame)

    def limit_rate(self, bytes_per_s: int | None) -> None:
        """Does nothing: rates are planned for parts and results that share a link, but here results come last."""

    async def _tell(self) -> None:
        """Sends statements until the other end is gone, which the reading task handles."""
        try:
            while True:
                statement = await self._outbox.get()
                if self._stage.is_over:
                    return
                await self.send(statement)
        except StreamLostError:
            return
        finally:
            self._stage.drop(self._outbox)


class MaskedOwner(Owner):
    """An owner of masked parts: closes a sum once it has all parts of a circle, and then removes the masks."""

    def __init__(self, attempt: Attempt, open_sums: MaskedOpenSums, stage: SecureSumDriver) -> None:
        super().__init__(attempt, open_sums)
        self._masked = open_sums
        self._stage = stage

    async def room_for(self, chunk: int, given: Given) -> None:
        """Waits until this peer owns the chunk. There is no window: all sums stay open until the last part is here."""
        while chunk not in self._attempt.results and chunk not in self._queue:
            await self._attempt.changed.wait()

    def awaited(self) -> dict[int, float]:
        """Peers that answer have no limit: a self-mask waits for all parts."""
        return dict.fromkeys(super().awaited(), math.inf)

    def members_behind(self, passed: wire.Sum) -> int:
        """A masked sum hides each update among the members of the whole circle."""
        members = super().members_behind(passed)
        is_masked = members and self._stage.masking_groups.is_across
        return count_members(self._attempt.roster, self._stage.circle) if is_masked else members

    def _give_up_waiting(self, chunk: int, level: int) -> None:
        """Fails the secure sum at the chunk's last deadline only, because self-masks come after all parts."""
        if self._scope(chunk)[0] <= level and not self._is_whole(chunk):
            after_s = self._attempt.closes_after_s(level)
            peers = ", ".join(self._attempt.roster.peers[participant] for participant in sorted(self._missing(chunk)))
            self._stage.fail(Code.TOO_LATE, f"after {after_s:.1f} s parts or self-masks are missing: {peers}")

    def _is_whole(self, chunk: int) -> bool:
        """A sum closes only when all self-masks are known, this peer's own included."""
        is_whole = not self._stage.is_over and super()._is_whole(chunk)
        return is_whole and self._masked.may_close(self._scope(chunk)[1].participants)

    def _finish(self, chunk: int) -> None:
        if self._masked.unmask(chunk, self._scope(chunk)[1].participants):
            super()._finish(chunk)

    def _pass_up(self, chunk: int) -> None:
        if self._stage.masking_groups.is_across:
            self._send_up(chunk, *self._masked.take_masked(chunk))
        else:
            super()._pass_up(chunk)


class MaskedSums(PlainSums):
    """The secure sums of one attempt, as one peer takes part in them."""

    def __init__(
        self, run: Run, roster: Roster, contribution: Contribution | None, stage: SecureSumDriver, store: ChunkStore
    ) -> None:
        parts = MaskedParts(run, contribution, stage, roster.weights[stage.index], store)
        self._masked = MaskedOpenSums(run, roster, stage, parts)
        super().__init__(parts, self._masked)
        self.driver = stage

    def owner(self, attempt: Attempt) -> MaskedOwner:
        self._attempt = attempt
        self._owner = MaskedOwner(attempt, self._masked, self.driver)
        return self._owner

    def begin(self, abandon: Callable[[str], None]) -> None:
        self.driver.on_change = self._owner.look_again
        self.driver.on_end = abandon
        self.driver.start()
        if self.driver.gives and self.delivery.contribution is None:
            self.driver.fail(Code.INCOMPLETE, "this peer's own gate lets nothing out")

    def lane(self, stream: AuditedStream, participant: int) -> MaskedLane:
        return MaskedLane(stream, self.driver, participant, self._attempt.heard)

    def go_on_without(self, lost: str) -> bool:
        self.driver.fail(Code.MEMBER_LOST, lost)
        return False

    def close(self) -> None:
        super().close()
        self.driver.close()
