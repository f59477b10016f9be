"""Ends a run that members have finished (`run.final_rounds`). The records say which round is the last.

Until then a record comes every `round_seconds`, with updates or without (`handover.py`). So the end needs no trainer.
"""

import asyncio

from swarm import events
from swarm.clock import monotonic_s
from swarm.round.context import Context
from swarm.round.handover import limit_s
from swarm.round.timer import grace_s, poll_s

ALONE_S = 600.0
"""In a finishing run, a trainer that meets no other peer for so long ends: they have probably ended before it."""
_LEAST_STAY_S = 5.0


def is_over(ctx: Context) -> bool:
    """Whether the head is the final round. A restart may take it back."""
    return 0 < ctx.head.rules.last_round <= ctx.head.round and not ctx.is_restart_due


def ends_as_planned(ctx: Context) -> bool:
    """Whether this peer has stopped in the last planned round of a run without a clock. The others end there too."""
    decay, has_clock = ctx.run.charter.lr_decay, ctx.run.charter.is_clocked
    return not has_clock and ctx.head.round == ctx.last_round == decay.from_round + decay.rounds - 1


async def until_taken_back(ctx: Context) -> None:
    """Returns when founders restart a run that is over."""
    while is_over(ctx):
        await ctx.news.changed.wait()


async def until_alone(ctx: Context) -> None:
    """Returns when the run is finishing, and this peer has been without others and without a quorum for long."""
    met_s = monotonic_s()
    while monotonic_s() - met_s < max(ALONE_S, limit_s(ctx.run)):
        await asyncio.sleep(max(_LEAST_STAY_S, poll_s(ctx.run)))
        has_company = ctx.announced().keys() - {ctx.me} or ctx.electorate.has_quorum([ctx.me])
        if has_company or not ctx.run.charter.run.final_rounds:
            met_s = monotonic_s()


async def stay(ctx: Context) -> None:
    """Stays while other peers lack the final round, so that they can fetch it here."""
    until_s = monotonic_s() + limit_s(ctx.run) + ctx.run.vector_s
    # The command that ends the run looks for its record, and announces nothing.
    await asyncio.sleep(max(_LEAST_STAY_S, 2 * grace_s(ctx.run)))
    while monotonic_s() < until_s:
        if all(entry.round >= ctx.round for peer, entry in ctx.announced().items() if peer != ctx.me):
            return
        await asyncio.sleep(poll_s(ctx.run))


def ended(ctx: Context) -> events.RunEnded | None:
    """The event for a peer whose rounds have ended by themselves; None if they have reached its own `--max-rounds`."""
    if is_over(ctx):
        return events.RunEnded(round=ctx.head.round, is_final=True, reason="the run is finished")
    if ctx.last_round is not None and ctx.head.round >= ctx.last_round:
        return None
    reason = (
        "the run was finishing, and no other peer answers: start this peer again while one does, for the final model"
    )
    return events.RunEnded(round=ctx.head.round, is_final=False, reason=reason)
