"""Decides when a peer enters an attempt, in runs whose rounds go by the clock (`timer.py`).

    with its update      as soon as it has one that is due
    without an update    if others want an attempt, or this voter wants a record (`handover.py`). A trainer whose update
                         is about due gets the grace time to make it first

So a run without trainers makes no rounds, and a slow trainer votes and takes results without holding up a round.
"""

import asyncio

from swarm.clock import monotonic_s
from swarm.net.tasks import ended, first_of
from swarm.round.asking import pause_s
from swarm.round.context import Context
from swarm.round.handover import wants_record
from swarm.round.hardware import ensure_intact
from swarm.round.outcome import Offer
from swarm.round.timer import grace_s, poll_s

_LEAST_WAIT_S = 0.001
"""Event loops round shorter waits down to none."""
_EMPTY_EVERY = 8
"""Every so many attempts one takes no updates. Updates that cap or gate refuse must not block hand-overs too."""


async def until_due(ctx: Context, pending: "asyncio.Future[Offer]", attempt: int) -> None:
    """Returns when this peer should enter the attempt, or when there is news."""
    has_hurried = False
    while not ctx.has_news:
        if ctx.news.is_state_suspect:  # without that newcomer, no round may come that would find the damage
            await ensure_intact(ctx)
            continue
        called = max(attempt, ctx.news.called_attempt)
        if called != ctx.open.attempt:
            ctx.enter_attempt(called)
        if wants_record(ctx) or _has_guests(ctx):
            ctx.open.want()
        if not (ctx.timer.left_s or has_hurried):
            has_hurried = True
            ctx.trainer.hurry()
        wait_s = _wait_s(ctx, has_update=pending.done())
        if wait_s <= 0:
            return
        sleep = asyncio.sleep(max(_LEAST_WAIT_S, min(wait_s, ctx.timer.left_s or wait_s)))
        update = () if pending.done() else (ended(pending),)
        await first_of(*update, ctx.news.changed.wait(), ctx.seats.changed.wait(), sleep)


def takes_updates(ctx: Context) -> bool:
    """Whether peers bring their updates to the current attempt."""
    return is_about_due(ctx) and ctx.open.attempt % _EMPTY_EVERY != 0


def is_about_due(ctx: Context) -> bool:
    """Whether updates are due within the grace time. Timers of different peers differ a little."""
    return ctx.timer.left_s <= grace_s(ctx.run)


def _wait_s(ctx: Context, *, has_update: bool) -> float:
    left_s, wanted_s = ctx.timer.left_s, ctx.open.wanted_s
    if ctx.is_leaving and not ctx.is_voter:
        return poll_s(ctx.run)
    if wanted_s is not None and (ctx.is_auxiliary or ctx.is_leaving or not is_about_due(ctx)):
        return 0.0
    if has_update:
        return min(left_s, pause_s(ctx))
    return pause_s(ctx) if wanted_s is None else wanted_s + grace_s(ctx.run) - monotonic_s()


def _has_guests(ctx: Context) -> bool:
    """Whether guests wait for this leader: with updates that are due, or voters that want a record."""
    guests = ctx.seats.at(ctx.round, ctx.ballot(ctx.open.attempt))
    if any(guest.seat.contributes for guest in guests):
        if not ctx.timer.is_known:
            ctx.timer.told(0.0)
        return not ctx.timer.left_s
    if any(guest.peer in ctx.electorate.peers or ctx.open.attempt % _EMPTY_EVERY == 0 for guest in guests):
        return True
    for guest in guests if ctx.open.wanted_s is None else ():
        guest.dismiss()  # it follows a late call, and would still sit here when its update is due
    return False
