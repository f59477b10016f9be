"""Decides when a peer enters an attempt at the open round, and whether it brings its update.

    with its update      as soon as it has one that is due (`due.py`)
    without an update    once an attempt is *wanted*: a leader has called this peer, followers are waiting for it, or it
                         has a reason for a record without updates (`empty_records.py`). If updates are nearly due, its
                         trainer first gets a grace time to finish one.

A run without trainers therefore makes no rounds, and a slow trainer votes and receives results without delaying anyone.

There are three exceptions. While too few members train for a mean (`shortages.py`), or have enough steps for a secure
sum, the others wait with their updates. The last round of a run may only record the final model's score, and then takes
no updates. And a trainer that has just *returned* from being idle, such as a cluster's next job, is asked for its steps
when an attempt is wanted.
"""

import asyncio
from collections.abc import Sequence

from swarm import events
from swarm.chain.voter_set import VoterSet
from swarm.clock import monotonic_s
from swarm.net import wire
from swarm.net.tasks import first_of
from swarm.round.attempts.followers import FollowerConnection
from swarm.round.context import Context
from swarm.round.monitoring.polling import time_to_next_poll_s
from swarm.round.outcome import TrainerLink
from swarm.round.timing.deadlines import Phase
from swarm.round.timing.due import poll_interval_s, update_grace_s
from swarm.round.timing.empty_records import is_training_under_way, wants_record
from swarm.round.timing.handover import is_scoring
from swarm.round.timing.shortages import describe_lack_of_trainers, lacks_trainers

_MIN_WAIT_S = 0.001
"""Event loops round shorter waits down to zero."""
_SHARE_OF_LEADERS_WAIT = 0.75
"""A peer waits for a returned trainer's update for this share of the time that its leader waits, then joins without."""
_EMPTY_ATTEMPT_EVERY = 8
"""Every eighth attempt omits updates. Otherwise updates that keep being refused could block a change of voters."""


async def until_due(ctx: Context, trainer: TrainerLink, attempt: int) -> None:
    """Wait until this peer should enter `attempt` or a later one, or until the round has ended elsewhere."""
    has_hurried_trainer = False
    has_reported_too_few = False
    while not ctx.replica.is_overtaken:
        # A newcomer's download has shown damage in this peer's state. Without that newcomer no round might come, so
        # repair it now.
        if ctx.inbox.is_state_suspect:
            await ctx.hardware.ensure_intact()
            continue

        _follow_other_peers(ctx, attempt)

        are_too_few = lacks_trainers(ctx) and not is_scoring(ctx)
        if are_too_few and trainer.offer is not None and not has_reported_too_few:
            has_reported_too_few = True
            cause = describe_lack_of_trainers(ctx.run)
            ctx.sink(events.Note(text=f"round {ctx.round} waits: {cause}", holds_up="peer"))

        if _needs_update_now(ctx) and not has_hurried_trainer:
            has_hurried_trainer = True
            trainer.hurry()

        has_update = trainer.offer is not None and not are_too_few and not is_scoring(ctx)
        wait_s = _time_to_wait_s(ctx, has_update=has_update)
        if are_too_few:
            wait_s = min(wait_s, poll_interval_s(ctx.run))  # nothing wakes this loop when a trainer announces itself
        if wait_s <= 0:
            return
        await _sleep_until_change(ctx, trainer, wait_s)


def takes_updates(ctx: Context) -> bool:
    """Return whether this peer should bring its update to the current attempt."""
    if ctx.me in ctx.open_round.sitting_out:
        return False
    return is_about_due(ctx) and not is_empty_attempt(ctx) and not lacks_trainers(ctx)


def is_about_due(ctx: Context) -> bool:
    """Return whether updates are due within the grace time, which allows for peers' timers to differ a little."""
    return ctx.due.left_s <= update_grace_s(ctx.run) and not is_scoring(ctx)


def is_empty_attempt(ctx: Context) -> bool:
    """Return whether the current attempt is one of those that omit all updates."""
    return omits_updates(ctx.voter_set, ctx.run.id, ctx.round, ctx.open_round.attempt)


def omits_updates(voter_set: VoterSet, run_id: str, round_number: int, attempt: int) -> bool:
    """Return whether an attempt omits all updates, so that its round can close without any."""
    if attempt % _EMPTY_ATTEMPT_EVERY == 0:
        return True

    # A voter that has missed the last round leads last, so among four it leads every eighth attempt. The attempt after
    # its turn then omits updates too, or that voter could keep a round open whose members cannot contribute any more.
    previous = attempt - 1
    follows_empty_attempt = previous > 0 and previous % _EMPTY_ATTEMPT_EVERY == 0
    return follows_empty_attempt and voter_set.ballot(run_id, round_number, previous).leader in voter_set.absent


def _needs_update_now(ctx: Context) -> bool:
    """Return whether the trainer should deliver the steps that it has made so far."""
    if ctx.due.ends_steps:
        return True
    # `takes_updates` is False while too few members train. A few steps would hardly hide the others in a secure sum.
    has_just_returned = ctx.peer.trainer_returned_s is not None
    return has_just_returned and ctx.open_round.wanted_since_s is not None and takes_updates(ctx)


# --- how long to wait -------------------------------------------------------------------------------------------------


def _time_to_wait_s(ctx: Context, *, has_update: bool) -> float:
    """Return how long to wait before deciding again. Zero or less means that this peer enters the attempt now."""
    if ctx.is_leaving and not ctx.is_voter:
        return poll_interval_s(ctx.run)  # it has no vote to hand over, so it enters no more attempts

    wanted_since_s = ctx.open_round.wanted_since_s
    if wanted_since_s is not None:
        return _wait_before_wanted_attempt_s(ctx, wanted_since_s, has_update=has_update)
    if has_update:
        return poll_interval_s(ctx.run) if _awaits_slow_members(ctx) else _wait_with_update_s(ctx)
    has_followers = bool(ctx.followers.connected(ctx.round, ctx.ballot(ctx.open_round.attempt)))
    return poll_interval_s(ctx.run) if has_followers else time_to_next_poll_s(ctx)


def _awaits_slow_members(ctx: Context) -> bool:
    """Return whether another attempt at a timed round would fail for lack of a slow member's update."""
    # Announcements are a few seconds old, so a round's first attempt does not wait for them.
    is_retry = ctx.open_round.attempt > 1
    return is_retry and ctx.run.charter.leaves_out_slow_members and ctx.attendance.lack_updates()


def _wait_before_wanted_attempt_s(ctx: Context, wanted_since_s: float, *, has_update: bool) -> float:
    """Return how long an attempt that is already wanted should still wait for this peer's update."""
    if ctx.open_round.is_update_held_back and not has_update:
        return 0.0
    returned_s = ctx.peer.trainer_returned_s
    if returned_s is not None and not has_update and ctx.run.charter.leaves_out_slow_members:
        return 0.0  # its first steps are too few for a secure sum
    if returned_s is not None and takes_updates(ctx):
        return _first_steps_deadline_s(ctx, returned_s, wanted_since_s) - monotonic_s()
    if not ctx.peer.makes_steps or ctx.is_leaving or not is_about_due(ctx):
        return 0.0  # no update is worth waiting for
    if has_update:
        return _wait_with_update_s(ctx)
    return wanted_since_s + update_grace_s(ctx.run) - monotonic_s()


def _wait_with_update_s(ctx: Context) -> float:
    """Return the time until updates are due, or until the next poll of the leader, which may make that earlier."""
    return min(ctx.due.left_s, time_to_next_poll_s(ctx))


def _first_steps_deadline_s(ctx: Context, returned_s: float, wanted_since_s: float) -> float:
    """Return until when this peer waits for the first steps of a trainer that returned at `returned_s`."""
    deadline_s = wanted_since_s + _SHARE_OF_LEADERS_WAIT * update_grace_s(ctx.run)
    if not ctx.is_voter:
        return deadline_s
    # Leaders wait longer for a voter than for other peers.
    leaders_wait_s = ctx.due.returning_voter_wait_s(ctx.run)
    voter_deadline_s = min(returned_s, wanted_since_s) + _SHARE_OF_LEADERS_WAIT * leaders_wait_s
    return max(voter_deadline_s, deadline_s)


async def _sleep_until_change(ctx: Context, trainer: TrainerLink, wait_s: float) -> None:
    """Sleep for `wait_s`, or until the round falls due, the update is ready, or another peer sends something."""
    due_in_s = ctx.due.left_s
    if due_in_s > 0:
        wait_s = min(wait_s, due_in_s)
    timer = asyncio.sleep(max(_MIN_WAIT_S, wait_s))
    update_ready = () if trainer.offer is not None else (trainer.until_offer(),)
    await first_of(*update_ready, ctx.inbox.changed.wait(), ctx.followers.changed.wait(), timer)


# --- whether an attempt is wanted -------------------------------------------------------------------------------------


def _follow_other_peers(ctx: Context, attempt: int) -> None:
    """Move to the attempt that the voters are in if it is later than `attempt`, and note whether it is wanted."""
    latest_attempt = max(attempt, ctx.inbox.called_attempt)
    if latest_attempt != ctx.open_round.attempt:
        ctx.enter_attempt(latest_attempt)
    if wants_record(ctx) or _review_followers(ctx) or _should_join_uncalled(ctx):
        ctx.open_round.want_attempt()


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


def _review_followers(ctx: Context) -> bool:
    """Return whether this peer should lead the followers that have joined it. Dismiss them if they wait in vain."""
    ballot = ctx.ballot(ctx.open_round.attempt)
    followers = ctx.followers.connected(ctx.round, ballot)
    if any(follower.participant.contributes for follower in followers):
        return _are_followers_updates_due(ctx, ballot, followers)

    # None of them has an update, so they can only want a record without updates.
    if followers and is_empty_attempt(ctx):
        return True
    if is_training_under_way(ctx) and not any(follower.participant.leaves for follower in followers):
        return False  # they can wait for the coming round of updates
    if any(follower.peer in ctx.voter_set.peers for follower in followers):
        return True

    # Non-voters never ask for a record. These have answered a call too late, and would still be waiting here when their
    # updates are due.
    if ctx.open_round.wanted_since_s is None:
        for follower in followers:
            follower.dismiss()
    return False


def _are_followers_updates_due(ctx: Context, ballot: wire.Ballot, followers: Sequence[FollowerConnection]) -> bool:
    """Return whether followers' updates are due, and have waited long enough for this leader's own."""
    if ctx.due.reported_left_s is None:
        ctx.due.receive_time_left(0.0)  # this leader does not know the time, and updates come when they are due
    if ctx.due.left_s > 0:
        return False
    if not ctx.peer.makes_steps:
        return True

    joined = {follower.peer for follower in followers}
    absent = (ctx.attendance.unannounced_voters() | ctx.attendance.unadmitted) - joined
    wait = ctx.due.wait_for_steps(ballot, joined, absent)
    if wait is None:
        return True  # rounds are due by the clock, and never wait for inner steps
    if wait.training or wait.since_s is None:
        return False  # the followers came so early that the deadline has not begun
    return monotonic_s() - wait.since_s >= ctx.limit_s(Phase.JOIN, ballot.attempt)
