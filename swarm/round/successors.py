"""Keeps the one successor of the open round that takes room in the chunk store, and moves the head to it.

Each successor holds a fragment of the state. A new one releases the one before, so that failed attempts and competing
values do not pile up. A released successor still has its digest, and its vectors can be computed again.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace

from swarm.errors import StateError
from swarm.net.transport import Buffer
from swarm.reduce.reduction import Reduction
from swarm.round.context import Context
from swarm.round.outcome import Committed
from swarm.storage.head import Successor, foresee, head_after


@dataclass(frozen=True)
class ComputedState:
    """The results of an attempt, and the state that they lead to, before any proposal names them."""

    chunk_digests: tuple[bytes, ...]
    results: Sequence[Buffer]
    successor: Successor


class EarlyStep:
    """A follower's outer step on the results of its own reduction, which it takes while the leader takes its own.

    A proposal nearly always names the same results. Then the round waits for one outer step instead of two in a row.
    """

    def __init__(self, ctx: Context, reduction: Reduction, reducing: "asyncio.Task[None]") -> None:
        self._ctx, self._reduction, self._chunks = ctx, reduction, range(ctx.run.grid.chunks)
        self._task = asyncio.create_task(self._compute(reducing))

    async def on(self, chunk_digests: tuple[bytes, ...]) -> ComputedState | None:
        """Waits for the step if it is on these results. Else it ends the step, and returns None."""
        if chunk_digests != self._digests():
            self.cancel()
        await asyncio.wait([self._task])
        return None if self._task.cancelled() or chunk_digests != self._digests() else self._task.result()

    def cancel(self) -> None:
        self._task.cancel()

    def _digests(self) -> tuple[bytes, ...]:
        return tuple(digest for chunk in self._chunks if (digest := self._reduction.results.digest(chunk)) is not None)

    async def _compute(self, reducing: "asyncio.Task[None]") -> ComputedState | None:
        await asyncio.wait([reducing])
        gathered = self._reduction.results
        bitmaps = [gathered[chunk].contributors for chunk in self._chunks] if gathered.are_complete else []
        if not any(map(any, bitmaps)):
            return None
        digests, results = self._digests(), [gathered[chunk].data for chunk in self._chunks]
        try:
            successor = await compute(self._ctx, results, self._reduction.roster.effective_peers(bitmaps))
        except StateError:  # the step for a proposal meets the full disk again, and reports it
            return None
        return ComputedState(digests, results, successor)


async def compute(ctx: Context, results: Sequence[Buffer], peers: Sequence[float]) -> Successor:
    """The successor that these results lead to. Its vectors last until the next call, or until the head moves.

    Raises:
        StateError: the disk refuses the next state.
    """
    ctx.hold_successor(None)  # first, so that the new one gets its slots
    successor = await foresee(ctx.run, ctx.head, results, peers)
    ctx.hold_successor(successor)
    return successor


async def adopt(ctx: Context, outcome: Committed) -> None:
    """Makes a committed round's successor the head. Raises StateError."""
    successor = outcome.successor
    if successor.results is not None:
        if successor.is_released:
            successor = replace(successor, vectors=(await compute(ctx, successor.results, successor.peers)).vectors)
        if ctx.is_auxiliary:
            ctx.rounding.settle(outcome.decided.value.chunk_digests)
    ctx.move_head(head_after(ctx.run, ctx.head, successor, outcome.decided))
    ctx.step_cpu_s = successor.step_cpu_s
    ctx.begin_round()
