"""Decides when a peer enters an attempt. `due.py` says when updates are due.

    with its update      as soon as it has one that is due
    without an update    if others want an attempt, or this voter wants a record (`handover.py`). A trainer whose update
                         is about due gets the grace time to make it first

So a run without trainers makes no rounds, and a slow trainer votes and takes results without holding up a round.
"""

import asyncio
from collections.abc import Sequence

from swarm.clock import monotonic_s
from swarm.net import wire
from swarm.net.tasks import first_of
from swarm.round.asking import pause_s
from swarm.round.context import Context
from swarm.round.deadlines import Phase
from swarm.round.due import grace_s, poll_s
from swarm.round.handover import wants_record
from swarm.round.outcome import TrainerLink
from swarm.round.seats import Guest

_LEAST_WAIT_S = 0.001
"""Event loops round shorter waits down to none."""
_EMPTY_EVERY = 8
"""Every so many attempts one takes no updates. Updates that cap or gate refuse must not block hand-overs too."""


async def until_due(ctx: Context, trainer: TrainerLink, attempt: int) -> None:
    """Returns when this peer should enter the attempt, or when there is news."""
    has_hurried = False
    while not ctx.replica.has_news:
        if ctx.news.is_state_suspect:  # without that newcomer, no round may come that would find the damage
            await ctx.hardware.ensure_intact()
            continue
        called = max(attempt, ctx.news.called_attempt)
        if called != ctx.open.attempt:
            ctx.enter_attempt(called)
        if wants_record(ctx) or _has_guests(ctx):
            ctx.open.want()
        if ctx.due.ends_steps and not has_hurried:
            has_hurried = True
            trainer.hurry()
        wait_s = _wait_s(ctx, has_update=trainer.offer is not None)
        if wait_s <= 0:
            return
        sleep = asyncio.sleep(max(_LEAST_WAIT_S, min(wait_s, ctx.due.left_s or wait_s)))
        update = () if trainer.offer is not None else (trainer.until_offer(),)
        await first_of(*update, ctx.news.changed.wait(), ctx.seats.changed.wait(), sleep)


def takes_updates(ctx: Context) -> bool:
    """Whether peers bring their updates to the current attempt."""
    return is_about_due(ctx) and ctx.open.attempt % _EMPTY_EVERY != 0


def is_about_due(ctx: Context) -> bool:
    """Whether updates are due within the grace time. Timers of different peers differ a little."""
    return ctx.due.left_s <= grace_s(ctx.run)


def _wait_s(ctx: Context, *, has_update: bool) -> float:
    left_s, wanted_s = ctx.due.left_s, ctx.open.wanted_s
    if ctx.is_leaving and not ctx.is_voter:
        return poll_s(ctx.run)
    if wanted_s is not None and (ctx.peer.is_auxiliary or ctx.is_leaving or not is_about_due(ctx)):
        return 0.0
    if has_update:
        return min(left_s, pause_s(ctx))
    if wanted_s is not None:
        return wanted_s + grace_s(ctx.run) - monotonic_s()
    return poll_s(ctx.run) if ctx.seats.at(ctx.round, ctx.ballot(ctx.open.attempt)) else pause_s(ctx)


def _has_guests(ctx: Context) -> bool:
    """Whether guests wait for this leader: with updates that are due, or voters that want a record."""
    ballot = ctx.ballot(ctx.open.attempt)
    guests = ctx.seats.at(ctx.round, ballot)
    if any(guest.seat.contributes for guest in guests):
        if ctx.due.stated_s is None:
            ctx.due.told(0.0)
        return not ctx.due.left_s and (ctx.peer.is_auxiliary or _are_steps_overdue(ctx, ballot, guests))
    if guests and ctx.open.attempt % _EMPTY_EVERY == 0:
        return True
    if ctx.due.is_busy and not any(guest.seat.leaves for guest in guests):
        return False
    if any(guest.peer in ctx.electorate.peers for guest in guests):
        return True
    for guest in guests if ctx.open.wanted_s is None else ():
        guest.dismiss()  # it follows a late call, and would still sit here when its update is due
    return False


def _are_steps_overdue(ctx: Context, ballot: wire.Ballot, guests: Sequence[Guest]) -> bool:
    """Whether guests have waited long enough for this leader's own steps. One that comes much too early has not."""
    here = {guest.peer for guest in guests}
    wait = ctx.due.wait_for_steps(ballot, here, (ctx.others.unheard() | ctx.others.shunned()) - here)
    if wait is None:
        return True
    limit_s = ctx.limit_s(Phase.JOIN, ballot.attempt)
    return not wait.training and wait.since_s is not None and monotonic_s() - wait.since_s >= limit_s
