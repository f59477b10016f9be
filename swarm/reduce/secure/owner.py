"""An owner of masked parts: closes a sum once it has all parts of a circle, and then removes the masks."""

import math

from swarm.net import wire
from swarm.reduce.attempt import Attempt
from swarm.reduce.owner import Given, Owner
from swarm.reduce.secure.circles import members_in
from swarm.reduce.secure.masked_open_sums import MaskedOpenSums
from swarm.reduce.secure.phases import Code
from swarm.reduce.secure.stage import Stage


class MaskedOwner(Owner):
    """The secure sums that one peer makes in one attempt."""

    def __init__(self, attempt: Attempt, open_sums: MaskedOpenSums, stage: Stage) -> None:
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
        return members_in(self._attempt.roster, self._stage.circle) if members and self._masked.go_up else members

    def _give_up_waiting(self, chunk: int, level: int) -> None:
        """Fails the secure sum at the chunk's last deadline only, because self-masks come after all parts."""
        if self._scope(chunk)[0] <= level:
            after_s = self._attempt.closes_after_s(level)
            peers = ", ".join(self._attempt.roster.peers[seat] for seat in sorted(self._missing(chunk)))
            self._stage.fail(Code.TOO_LATE, f"after {after_s:.1f} s parts or self-masks are missing: {peers}")

    def _close_if_whole(self, chunk: int) -> None:
        if not self._stage.is_over:
            super()._close_if_whole(chunk)

    def _close(self, chunk: int) -> None:
        """Closes a sum only when all self-masks are known, this peer's own included."""
        if self._masked.may_close(self._scope(chunk)[1].seats):
            super()._close(chunk)

    def _finish(self, chunk: int) -> None:
        if self._masked.unmask(chunk, self._scope(chunk)[1].seats):
            super()._finish(chunk)

    def _pass_up(self, chunk: int) -> None:
        if self._masked.go_up:
            self._send_up(chunk, *self._masked.take_masked(chunk))
        else:
            super()._pass_up(chunk)
