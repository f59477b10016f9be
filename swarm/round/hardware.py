"""Finds flipped bits before they stop a run, names the machine, and repairs its state.

    a leader     checks its state against the Merkle leaves of the head before it computes the next state
    a follower   does so if it gets another digest than the leader, and computes again
    a repair     takes the last checkpoint, and replays the rounds after it

In runs whose rounds go by the clock, a leader also votes only after another peer got the same digest (`lead.py`).
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from swarm import events
from swarm.chain.records import Value
from swarm.chain.roster import result_digest
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.transport import Buffer
from swarm.round import successors
from swarm.round.context import Context
from swarm.storage.head import Successor, is_intact
from swarm.storage.resume import resume


async def ensure_intact(ctx: Context) -> bool:
    """Repairs the head if the chunks of the open round, or suspected ones, are damaged. Returns True if none was.

    Raises:
        StateError: they are damaged, and the state folder cannot restore them.
    """
    fragments, is_suspect, ctx.news.is_state_suspect = ctx.run.fragments, ctx.news.is_state_suspect, False
    chunks = range(fragments.whole.chunks) if is_suspect else fragments.chunks(fragments.of_round(ctx.round))
    if await is_intact(ctx.run, ctx.head, chunks):
        return True
    reason = "a bit of the Shared Base has flipped in its memory"
    good = await resume(ctx.run.whole, ctx.store, lambda text: ctx.sink(events.Note(text=text)), until=ctx.head.round)
    if good is None or good.state_digest != ctx.head.state_digest:
        name(ctx, ctx.me, reason, is_repaired=False)
        raise StateError("this peer's state is damaged in memory and on disk: start it again to download the state")
    ctx.move_head(replace(ctx.head, vectors=good.vectors, leaves=good.leaves))
    name(ctx, ctx.me, reason, is_repaired=True)
    return False


async def compute_again(ctx: Context, value: Value, results: Sequence[Buffer], first: Successor) -> Successor:
    """The successor of a value, from checked inputs. Names this peer if `first` was another one.

    Raises:
        ProtocolError: an input is damaged, and the attempt must end.
    """
    for bitmap, data, digest in zip(value.contributors, results, value.chunk_digests, strict=True):
        if result_digest(bitmap, data) != digest:
            ctx.end_reduction()  # the next try fetches the results, or reduces anew
            name(ctx, ctx.me, "a bit of a result has flipped in its memory", is_repaired=True)
            raise ProtocolError(f"a result of round {value.round} is damaged here")
        await asyncio.sleep(0)
    was_intact = await ensure_intact(ctx)
    second = await successors.compute(ctx, results, first.peers)
    if was_intact and second.state_digest != first.state_digest:
        name(ctx, ctx.me, "it computed one outer step twice, with two outcomes", is_repaired=True)
    return second


def name(ctx: Context, peer: PeerId, reason: str, *, is_repaired: bool) -> None:
    ctx.sink(events.HardwareFault(round=ctx.round, peer=peer, reason=reason, is_repaired=is_repaired))
