"""Decides when a peer enters an attempt, and makes the records without updates that hand a run over or end it.

    with its update      as soon as it has one that is due (`due.py`)
    without an update    if others want an attempt, or this voter wants a record. A trainer whose update is about due
                         gets the grace time to make it first

So a run without trainers makes no rounds, and a slow trainer votes and takes results without holding up a round.
While too few members train for a secure sum, the others hold their updates back.

Every record names the next voters. If no round of updates is due, a record without updates does that while a quorum
remains. Such a record also carries amendments, revocations and restarts while nobody trains, and counts down a run's
final rounds (`run.final_rounds`). So the end of a run needs no trainer. With `run.scoring_seconds`, the last record is
always one of these, and states the trainers' scores of the final model.
"""

import asyncio
from collections.abc import Sequence

from swarm import events
from swarm.chain.committee import service_after
from swarm.chain.restarts import read_restart
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.tasks import first_of
from swarm.round.context import Context
from swarm.round.deadlines import Phase
from swarm.round.due import TRAINING_PHASES, grace_s, poll_s, return_s
from swarm.round.followers import FollowerConnection
from swarm.round.local_peer import SHORT_CALL_S
from swarm.round.outcome import TrainerLink
from swarm.round.polling import ask_status, pause_s

NOT_NEEDED = "not_needed"
"""Code of a leader's refusal: the roster has no update, and would change nothing else."""
_LOOK_EVERY_S = 0.2
_GRACES = 8
ALONE_S = 600.0
"""In a finishing run, a trainer that meets no other peer for so long ends: they have probably ended before it."""
_SCORING_S = 1800.0
"""The last record waits so much longer for a trainer that is online, since a step on a CPU can take many minutes."""
_MIN_STAY_S = 5.0
_MIN_WAIT_S = 0.001
"""Event loops round shorter waits down to none."""
_BACK_SHARE = 0.75
"""Of the leader's wait. A peer whose trainer is back waits so long for its update, and then joins without."""
_TOO_FEW = "a secure sum takes three members' updates, and too few train. It goes on when another member's job runs"
_EMPTY_EVERY = 8
"""Every so many attempts one takes no updates. Updates that cap or gate refuse must not block hand-overs too."""


def handover_limit_s(run: Run) -> float:
    """The longest hand-over: a round that has just begun, and a few attempts at a record."""
    return run.charter.training.round_seconds + _GRACES * grace_s(run) + SHORT_CALL_S


def wants_record(ctx: Context) -> bool:
    """Whether this voter has a reason for a record that cannot wait for updates."""
    if not ctx.is_voter:
        return False
    if ctx.is_leaving:
        return not _has_left(ctx)
    if monotonic_s() < max(ctx.open_round.rests_until_s, ctx.open_round.began_s + 2 * grace_s(ctx.run)):
        return False  # announcements of new voters may still be on their way
    # After a rollback, trainers may download for an hour. The founder waits for the record, and newcomers need it.
    if any(read_restart(document, ctx.run).undoes for document in ctx.voter_set.restarts):
        return True
    if is_scoring(ctx):
        return _has_scores(ctx) or ctx.run.charter.run != ctx.head.rules.charter.run  # another finish ends the wait
    if _is_busy(ctx):
        return False  # the next round of updates does all the rest
    if ctx.attendance.unheard():
        return True
    # Trainers may announce themselves and give nothing, as while they wait for text or memory.
    waited_s, has_trainer = monotonic_s() - ctx.open_round.began_s, ctx.attendance.have_trainer()
    if _has_documents(ctx):
        return not has_trainer or waited_s >= handover_limit_s(ctx.run)
    due_s = handover_limit_s(ctx.run) if has_trainer else ctx.run.charter.training.round_seconds
    return ctx.head.rules.last_round > 0 and waited_s >= due_s


def is_scoring(ctx: Context) -> bool:
    """Whether the head is the final model, and the open round only records its held-out loss."""
    return ctx.round == ctx.head.rules.scoring_round


def _has_scores(ctx: Context) -> bool:
    """Whether the trainers have scored the final model, or have had their time. Each is "ready" after its score."""
    trainers = (entry for entry in ctx.peer.announced().values() if entry.phase in TRAINING_PHASES)
    done = [(entry.round, entry.phase) == (ctx.round, "ready") for entry in trainers]
    waited_s = monotonic_s() - ctx.open_round.began_s
    if any(done):
        return all(done) or waited_s >= handover_limit_s(ctx.run)
    return waited_s >= ctx.run.charter.run.scoring_seconds + (handover_limit_s(ctx.run) + _SCORING_S if done else 0)


def is_record_needed(ctx: Context, roster: Roster) -> bool:
    """Whether a roster without updates is worth a record."""
    is_stuck = any(
        participant.is_spent for participant in roster.participants
    )  # that peer can give to a secure sum in the next round only
    if _has_documents(ctx) or ctx.head.rules.last_round > 0 or is_stuck:
        return True
    leaving = {participant.peer for participant in roster.participants if participant.leaves}
    absent = frozenset[PeerId]() if _is_busy(ctx) else ctx.voter_set.peers - roster.index.keys()
    return bool(absent or leaving & ctx.voter_set.peers)


def postpone_record(ctx: Context) -> None:
    """Asks for no record for a while. A voter whose clock is wrong seems gone from the DHT, and comes when called."""
    ctx.open_round.rests_until_s = monotonic_s() + handover_limit_s(ctx.run)


async def hand_over(ctx: Context) -> None:
    """Returns once the run does not need this peer's vote, or cannot replace it. Rounds must be running meanwhile."""
    ctx.leaves_from = ctx.round
    if not _is_needed(ctx):
        return
    if ctx.voter_set.voters <= {ctx.me} and not ctx.attendance.have_dialable():
        _say(ctx, "no other peer can be dialled, so this one stays the only voter: rounds pause until it is back")
        ctx.leaves_from = None
        return
    ctx.inbox.changed.fire()
    try:
        async with asyncio.timeout(handover_limit_s(ctx.run)):
            while _is_needed(ctx) and not ctx.open_round.partition.missing(ctx.voter_set):  # noqa: ASYNC110
                await asyncio.sleep(_LOOK_EVERY_S)
            await _until_known(ctx)
    except TimeoutError:
        pass
    finally:
        _say(ctx, _outcome(ctx))


def _outcome(ctx: Context) -> str:
    if not ctx.is_voter:
        return "other peers vote from now on"
    if ctx.voter_set.has_quorum(ctx.voter_set.voters - ctx.open_round.partition.silent - {ctx.me}):
        return "this peer leaves before its vote is handed over: the other voters replace it if they stay"
    return "this peer leaves as a voter: rounds pause until a quorum is back, or until `tapestry run recover`"


def _is_needed(ctx: Context) -> bool:
    """Whether this peer votes now, or would after the attempt that it is in."""
    if ctx.is_voter:
        return not _has_left(ctx)
    roster = ctx.open_round.roster
    if roster is None or not ctx.is_in_group:
        return False
    service = service_after(ctx.voter_set.origin.service, roster, [roster.update_bitmap])
    return ctx.me in VoterSet.after(ctx.run, roster, ctx.voter_set, service).peers


def _has_left(ctx: Context) -> bool:
    """Whether a record has this peer's goodbye. It stays a voter even so if no other peer could take over."""
    if ctx.leaves_from is None or ctx.head.round < ctx.leaves_from:
        return False
    last = ctx.replica.archive.committed(ctx.head.round)
    return last is not None and any(
        participant.peer == ctx.me and participant.leaves for participant in last.roster.participants
    )


async def _until_known(ctx: Context) -> None:
    """Waits until a next leader has the last record, which may still be on this peer's uplink. Raises TimeoutError."""
    head, leaders = ctx.head.round, sorted(ctx.voter_set.eligible_leaders - {ctx.me})
    async with asyncio.timeout(grace_s(ctx.run)):
        while True:
            await asyncio.sleep(_LOOK_EVERY_S)
            answers = await asyncio.gather(*(ask_status(ctx, peer) for peer in leaders))
            if all(status is None or status.head >= head for status in answers):
                return


def _is_busy(ctx: Context) -> bool:
    return ctx.due.is_busy and not ctx.attendance.lack_trainers()


def _has_documents(ctx: Context) -> bool:
    return bool(ctx.replica.rulebook.brings or ctx.voter_set.restarts)


def _say(ctx: Context, text: str) -> None:
    ctx.sink(events.Note(text=text, is_warning=ctx.is_voter))


def is_over(ctx: Context) -> bool:
    """Whether the head is the final round. A restart may take it back."""
    return 0 < ctx.head.rules.last_round <= ctx.head.round and not ctx.replica.is_restart_due


def ends_as_planned(ctx: Context) -> bool:
    """Whether this peer has stopped in the last round of the charter's decay. The others end there too."""
    decay = ctx.run.charter.lr_decay
    return ctx.head.round == ctx.last_round == decay.from_round + decay.rounds - 1


async def until_taken_back(ctx: Context) -> None:
    """Returns when founders restart a run that is over."""
    while is_over(ctx):
        await ctx.inbox.changed.wait()


async def until_alone(ctx: Context) -> None:
    """Returns when the run is finishing, and this peer has been without others and without a quorum for long."""
    met_s = monotonic_s()
    while monotonic_s() - met_s < max(ALONE_S, handover_limit_s(ctx.run)):
        await asyncio.sleep(max(_MIN_STAY_S, poll_s(ctx.run)))
        has_company = ctx.peer.announced().keys() - {ctx.me} or ctx.voter_set.has_quorum([ctx.me])
        if has_company or not ctx.run.charter.run.final_rounds:
            met_s = monotonic_s()


async def stay_for_stragglers(ctx: Context) -> None:
    """Stays while other peers lack the final round, so that they can fetch it here."""
    until_s = monotonic_s() + handover_limit_s(ctx.run) + ctx.run.vector_s
    # The command that ends the run looks for its record, and announces nothing.
    await asyncio.sleep(max(_MIN_STAY_S, 2 * grace_s(ctx.run)))
    while monotonic_s() < until_s:
        if all(entry.round >= ctx.round for peer, entry in ctx.peer.announced().items() if peer != ctx.me):
            return
        await asyncio.sleep(poll_s(ctx.run))


def run_ended_event(ctx: Context) -> events.RunEnded | None:
    """The event for a peer whose rounds have ended by themselves; None if they have reached its own `--max-rounds`."""
    if is_over(ctx):
        return events.RunEnded(round=ctx.head.round, is_final=True, reason="the run is finished")
    if ctx.last_round is not None and ctx.head.round >= ctx.last_round:
        return None
    reason = (
        "the run was finishing, and no other peer answers: start this peer again while one does, for the final model"
    )
    return events.RunEnded(round=ctx.head.round, is_final=False, reason=reason)


async def until_due(ctx: Context, trainer: TrainerLink, attempt: int) -> None:
    """Returns when this peer should enter the attempt, or when there is news."""
    has_hurried = has_said = False
    while not ctx.replica.is_overtaken:
        if ctx.inbox.is_state_suspect:  # without that newcomer, no round may come that would find the damage
            await ctx.hardware.ensure_intact()
            continue
        called = max(attempt, ctx.inbox.called_attempt)
        if called != ctx.open_round.attempt:
            ctx.enter_attempt(called)
        if wants_record(ctx) or _has_guests(ctx) or _wants_participant(ctx):
            ctx.open_round.want()
        lacks_trainers = ctx.attendance.lack_trainers() and not is_scoring(ctx)
        if lacks_trainers and trainer.offer is not None and not has_said:
            has_said = True
            ctx.sink(events.Note(text=f"round {ctx.round} waits: {_TOO_FEW}", holds_up="peer"))
        # Not while trainers lack: an update of a few steps would hardly hide the other two of its sum.
        is_called_back = ctx.peer.back_s is not None and ctx.open_round.wanted_s is not None and takes_updates(ctx)
        if (ctx.due.ends_steps or is_called_back) and not has_hurried:
            has_hurried = True
            trainer.hurry()
        wait_s = _wait_s(ctx, has_update=trainer.offer is not None and not (lacks_trainers or is_scoring(ctx)))
        if lacks_trainers:
            wait_s = min(wait_s, poll_s(ctx.run))  # a new announcement wakes nobody
        if wait_s <= 0:
            return
        sleep = asyncio.sleep(max(_MIN_WAIT_S, min(wait_s, ctx.due.left_s or wait_s)))
        update = () if trainer.offer is not None else (trainer.until_offer(),)
        await first_of(*update, ctx.inbox.changed.wait(), ctx.followers.changed.wait(), sleep)


def takes_updates(ctx: Context) -> bool:
    """Whether peers bring their updates to the current attempt."""
    return is_about_due(ctx) and ctx.open_round.attempt % _EMPTY_EVERY != 0 and not ctx.attendance.lack_trainers()


def is_about_due(ctx: Context) -> bool:
    """Whether updates are due within the grace time. Timers of different peers differ a little."""
    return ctx.due.left_s <= grace_s(ctx.run) and not is_scoring(ctx)


def _wait_s(ctx: Context, *, has_update: bool) -> float:
    left_s, wanted_s = ctx.due.left_s, ctx.open_round.wanted_s
    if ctx.is_leaving and not ctx.is_voter:
        return poll_s(ctx.run)
    if wanted_s is not None and (back_s := ctx.peer.back_s) is not None and takes_updates(ctx):
        first_step_s = min(back_s, wanted_s) + ctx.is_voter * _BACK_SHARE * return_s(ctx.run)
        return max(first_step_s, wanted_s + _BACK_SHARE * grace_s(ctx.run)) - monotonic_s()
    if wanted_s is not None and (not ctx.peer.makes_steps or ctx.is_leaving or not is_about_due(ctx)):
        return 0.0
    if has_update:
        return min(left_s, pause_s(ctx))
    if wanted_s is not None:
        return wanted_s + grace_s(ctx.run) - monotonic_s()
    return poll_s(ctx.run) if ctx.followers.at(ctx.round, ctx.ballot(ctx.open_round.attempt)) else pause_s(ctx)


def _wants_participant(ctx: Context) -> bool:
    """Whether a peer without steps joins uncalled, as a round of steps begins. Without a seat it is always late."""
    if ctx.peer.makes_steps or not (monotonic_s() < ctx.open_round.began_s + poll_s(ctx.run) and _is_busy(ctx)):
        return False
    last = ctx.replica.archive.committed(ctx.head.round)
    return last is not None and ctx.me not in last.roster.index


def _has_guests(ctx: Context) -> bool:
    """Whether guests wait for this leader: with updates that are due, or voters that want a record."""
    ballot = ctx.ballot(ctx.open_round.attempt)
    guests = ctx.followers.at(ctx.round, ballot)
    if any(guest.participant.contributes for guest in guests):
        if ctx.due.stated_s is None:
            ctx.due.told(0.0)
        return not ctx.due.left_s and (not ctx.peer.makes_steps or _are_steps_overdue(ctx, ballot, guests))
    if guests and ctx.open_round.attempt % _EMPTY_EVERY == 0:
        return True
    if _is_busy(ctx) and not any(guest.participant.leaves for guest in guests):
        return False
    if any(guest.peer in ctx.voter_set.peers for guest in guests):
        return True
    for guest in guests if ctx.open_round.wanted_s is None else ():
        guest.dismiss()  # it follows a late call, and would still sit here when its update is due
    return False


def _are_steps_overdue(ctx: Context, ballot: wire.Ballot, guests: Sequence[FollowerConnection]) -> bool:
    """Whether guests have waited long enough for this leader's own steps. One that comes much too early has not."""
    here = {guest.peer for guest in guests}
    wait = ctx.due.wait_for_steps(ballot, here, (ctx.attendance.unheard() | ctx.attendance.shunned()) - here)
    if wait is None:
        return True
    limit_s = ctx.limit_s(Phase.JOIN, ballot.attempt)
    return not wait.training and wait.since_s is not None and monotonic_s() - wait.since_s >= limit_s
