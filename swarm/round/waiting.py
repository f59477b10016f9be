"""Decides when a peer enters an attempt at the open round, and whether it brings its update.

    with its update      as soon as it has one that is due (`due.py`)
    without an update    if others want an attempt, or if this voter wants a record without updates (`handover.py`).
                         A trainer whose update is nearly due first gets a grace time to finish it.

A run without trainers therefore makes no rounds, and a slow trainer votes and receives results without delaying anyone.
While too few members train for a secure sum, the others hold their updates back.

Three times steer the decision:

    ctx.due.left_s             how long it is until updates are due
    ctx.open_round.wanted_s    since when an attempt has been wanted, or None if none is
    ctx.peer.back_s            when an idle trainer came back, or None if it has not just done so
"""

import asyncio
from collections.abc import Sequence

from swarm import events
from swarm.clock import monotonic_s
from swarm.net import wire
from swarm.net.tasks import first_of
from swarm.round.context import Context
from swarm.round.deadlines import Phase
from swarm.round.due import poll_interval_s, returning_voter_wait_s, update_grace_s
from swarm.round.followers import FollowerConnection
from swarm.round.handover import is_scoring, is_training_under_way, wants_record
from swarm.round.outcome import TrainerLink
from swarm.round.polling import time_to_next_poll_s

_MIN_WAIT_S = 0.001
"""Event loops round shorter waits down to zero."""
_RETURN_SHARE = 0.75
"""A peer whose trainer has come back waits for its update for this share of the leader's wait, then joins without."""
_TOO_FEW = "a secure sum needs three members' updates, and too few train. It resumes when another member's job runs"
_EMPTY_EVERY = 8
"""Every eighth attempt omits updates, so that updates which the cap or the gate refuses cannot block a handover."""


async def until_due(ctx: Context, trainer: TrainerLink, attempt: int) -> None:
    """Wait until this peer should enter an attempt, or until the round has ended elsewhere."""
    has_hurried = False
    has_reported_too_few = False
    while not ctx.replica.is_overtaken:
        # Check a suspect state now. Without the newcomer that needs it, no round might come that would find the damage.
        if ctx.inbox.is_state_suspect:
            await ctx.hardware.ensure_intact()
            continue

        called_attempt = max(attempt, ctx.inbox.called_attempt)
        if called_attempt != ctx.open_round.attempt:
            ctx.enter_attempt(called_attempt)
        if wants_record(ctx) or _followers_want_attempt(ctx) or _should_join_uncalled(ctx):
            ctx.open_round.want_attempt()

        lacks_trainers = ctx.attendance.lack_trainers() and not is_scoring(ctx)
        if lacks_trainers and trainer.offer is not None and not has_reported_too_few:
            has_reported_too_few = True
            ctx.sink(events.Note(text=f"round {ctx.round} waits: {_TOO_FEW}", holds_up="peer"))

        is_called_back = _is_called_back(ctx)
        if (ctx.due.ends_steps or is_called_back) and not has_hurried:
            has_hurried = True
            trainer.hurry()

        has_update = trainer.offer is not None and not lacks_trainers and not is_scoring(ctx)
        wait_s = _time_to_wait_s(ctx, has_update=has_update)
        if lacks_trainers:
            wait_s = min(wait_s, poll_interval_s(ctx.run))  # a new announcement wakes nobody
        if wait_s <= 0:
            return
        await _sleep_until_change(ctx, trainer, wait_s)


def takes_updates(ctx: Context) -> bool:
    """Return whether peers bring their updates to the current attempt."""
    return is_about_due(ctx) and not _is_empty_attempt(ctx) and not ctx.attendance.lack_trainers()


def is_about_due(ctx: Context) -> bool:
    """Return whether updates are due within the grace time, which allows for peers' timers to differ a little."""
    return ctx.due.left_s <= update_grace_s(ctx.run) and not is_scoring(ctx)


def _is_empty_attempt(ctx: Context) -> bool:
    return ctx.open_round.attempt % _EMPTY_EVERY == 0


def _is_called_back(ctx: Context) -> bool:
    """Return whether a round wants the first steps of a trainer that has just come back.

    It never does while trainers are lacking, because an update of a few steps would hardly hide the other two updates
    in its secure sum.
    """
    return ctx.peer.trainer_returned_s is not None and ctx.open_round.wanted_since_s is not None and takes_updates(ctx)


async def _sleep_until_change(ctx: Context, trainer: TrainerLink, wait_s: float) -> None:
    """Sleep for `wait_s`, or until the round falls due, the update is ready, or another peer sends something."""
    due_in_s = ctx.due.left_s
    if due_in_s:
        wait_s = min(wait_s, due_in_s)
    timer = asyncio.sleep(max(_MIN_WAIT_S, wait_s))
    update_ready = () if trainer.offer is not None else (trainer.until_offer(),)
    await first_of(*update_ready, ctx.inbox.changed.wait(), ctx.followers.changed.wait(), timer)


def _time_to_wait_s(ctx: Context, *, has_update: bool) -> float:
    """Return how long to wait before deciding again. Zero or less means that this peer enters the attempt now."""
    due_in_s = ctx.due.left_s
    wanted_s = ctx.open_round.wanted_since_s
    back_s = ctx.peer.trainer_returned_s
    if ctx.is_leaving and not ctx.is_voter:
        return poll_interval_s(ctx.run)

    if wanted_s is not None:
        if back_s is not None and takes_updates(ctx):
            # The trainer has only just come back. Leaders wait longer for the first step of a voter than of others.
            first_step_s = min(back_s, wanted_s)
            if ctx.is_voter:
                first_step_s += _RETURN_SHARE * returning_voter_wait_s(ctx.run)
            return max(first_step_s, wanted_s + _RETURN_SHARE * update_grace_s(ctx.run)) - monotonic_s()
        if not ctx.peer.makes_steps or ctx.is_leaving or not is_about_due(ctx):
            return 0.0  # no update is worth waiting for

    if has_update:
        return min(due_in_s, time_to_next_poll_s(ctx))
    if wanted_s is not None:
        return wanted_s + update_grace_s(ctx.run) - monotonic_s()
    has_followers = ctx.followers.connected(ctx.round, ctx.ballot(ctx.open_round.attempt))
    return poll_interval_s(ctx.run) if has_followers else time_to_next_poll_s(ctx)


def _should_join_uncalled(ctx: Context) -> bool:
    """Return whether a peer that does not train should join by itself as a round of inner steps begins.

    It does so if it was not in the last roster, because a peer outside the roster is otherwise always late.
    """
    if ctx.peer.makes_steps:
        return False
    has_just_begun = monotonic_s() < ctx.open_round.began_s + poll_interval_s(ctx.run)
    if not (has_just_begun and is_training_under_way(ctx)):
        return False
    last = ctx.replica.archive.committed(ctx.head.round)
    return last is not None and ctx.me not in last.roster.index


def _followers_want_attempt(ctx: Context) -> bool:
    """Return whether followers are waiting for this leader, with updates that are due or as voters that want a record.

    Followers that have no reason to wait are dismissed.
    """
    ballot = ctx.ballot(ctx.open_round.attempt)
    followers = ctx.followers.connected(ctx.round, ballot)
    if any(follower.participant.contributes for follower in followers):
        if ctx.due.reported_left_s is None:
            ctx.due.receive_time_left(0.0)  # this leader does not know the time, and updates come when they are due
        if ctx.due.left_s:
            return False
        return not ctx.peer.makes_steps or _are_own_steps_overdue(ctx, ballot, followers)

    if followers and _is_empty_attempt(ctx):
        return True
    if is_training_under_way(ctx) and not any(follower.participant.leaves for follower in followers):
        return False
    if any(follower.peer in ctx.voter_set.peers for follower in followers):
        return True

    # These followers have answered a call too late, and would still be waiting here when their updates are due.
    if ctx.open_round.wanted_since_s is None:
        for follower in followers:
            follower.dismiss()
    return False


def _are_own_steps_overdue(ctx: Context, ballot: wire.Ballot, followers: Sequence[FollowerConnection]) -> bool:
    """Return whether followers have waited long enough for this leader's steps. One that came far too early has not."""
    joined = {follower.peer for follower in followers}
    absent = (ctx.attendance.unannounced_voters() | ctx.attendance.excluded_peers()) - joined
    wait = ctx.due.wait_for_steps(ballot, joined, absent)
    if wait is None:
        return True
    if wait.training or wait.since_s is None:
        return False
    return monotonic_s() - wait.since_s >= ctx.limit_s(Phase.JOIN, ballot.attempt)
