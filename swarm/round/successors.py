"""Keeps the one successor of the open round that takes room in the chunk store, and moves the head to it.

Each successor holds a fragment of the state. A new one releases the one before, so that failed attempts and competing
values do not pile up. A released successor still has its digest, and its vectors can be computed again.
"""

from collections.abc import Sequence
from dataclasses import replace

from swarm.net.transport import Buffer
from swarm.round.context import Context
from swarm.round.outcome import Committed
from swarm.state.head import Successor, foresee, head_after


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
