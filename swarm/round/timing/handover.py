"""Lets a peer stop cleanly: it hands over its vote when it leaves, and helps the others to finish when the run ends.

Every record names the next voters, so a voter that leaves needs one more record to be replaced while a quorum still
remains. If no round of updates is due, it asks for a record without any (`empty_records.py`). In a run that tolerates
faults, that record may leave the vote with this peer until the others can do without it (`swarm.chain.absent_voters`).

A run ends when the founders' amendment has set a last round, and that round is committed. A *restart*, the document
with which the founders name new voters, can still undo that.
"""

import asyncio

from swarm import events
from swarm.chain.committee import service_after
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.charter.faults import FaultTolerance
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.round.context import Context
from swarm.round.local_peer import SHORT_CALL_S
from swarm.round.monitoring.polling import ask_status
from swarm.round.timing.due import poll_interval_s, update_grace_s

ALONE_S = 600.0
"""In a finishing run, a trainer stops if it meets no other peer for this long, because they have probably all ended."""
_CHECK_EVERY_S = 0.2
_HANDOVER_GRACE_TIMES = 8
"""The time that a handover allows for its attempts, in multiples of `update_grace_s`."""
_MIN_STAY_S = 5.0


def handover_limit_s(run: Run) -> float:
    """Return the longest that a handover may take: a round that has just begun, and a few attempts at a record."""
    return run.charter.training.round_seconds + _HANDOVER_GRACE_TIMES * update_grace_s(run) + SHORT_CALL_S


# --- leaving a run ----------------------------------------------------------------------------------------------------


async def hand_over(ctx: Context) -> None:
    """Wait until the run no longer needs this peer's vote, or cannot replace it. Rounds must keep running meanwhile."""
    ctx.begin_leaving()
    if ctx.replica.is_halted or not _is_vote_needed(ctx):
        return
    if ctx.voter_set.voters <= {ctx.me} and not ctx.attendance.have_dialable():
        other = "other admitted peer" if ctx.run.charter.is_public else "other peer"
        _report(ctx, f"no {other} can be dialled, so this one stays the only voter: rounds pause until it is back")
        ctx.cancel_leaving()
        return

    ctx.inbox.changed.fire()
    try:
        async with asyncio.timeout(handover_limit_s(ctx.run)):
            while _is_vote_needed(ctx) and _may_have_quorum(ctx):  # noqa: ASYNC110
                await asyncio.sleep(_CHECK_EVERY_S)
            await _until_leaders_have_record(ctx)
    except TimeoutError:
        pass
    finally:
        _report(ctx, _describe_handover(ctx))


def _describe_handover(ctx: Context) -> str:
    if not ctx.is_voter:
        return "other peers vote from now on"

    voter_set = ctx.voter_set
    others_continue = voter_set.has_quorum(voter_set.voters - voter_set.stopped - _offline_voters(ctx) - {ctx.me})
    if keeps_vote(ctx):
        votes = FaultTolerance(voter_set.vote_weights.total, voter_set.faults)
        effect = "rounds continue while" if others_continue else "rounds pause, and resume by themselves when"
        return (
            "this peer keeps its vote, which the run needs to tolerate a dishonest member: "
            f"{effect} {votes.quorum} of the {votes.votes} votes are online"
        )
    if others_continue:
        return "this peer leaves before its vote is handed over: the other voters replace it if they stay"
    return "this peer leaves as a voter: rounds pause until a quorum is back, or until `tapestry run recover`"


def keeps_vote(ctx: Context) -> bool:
    """Return whether this peer stays a voter when it stops, because the others alone would tolerate fewer faults."""
    voter_set = ctx.voter_set
    if not (ctx.is_voter and voter_set.faults and ctx.run.rules.has_log):
        return False
    if ctx.me in voter_set.stopped:
        return True
    return not voter_set.has_votes_for(voter_set.faults_to_keep(ctx.run), without={ctx.me})


def _offline_voters(ctx: Context) -> frozenset[PeerId]:
    """Return the voters that have missed the last poll, or have missed the last roster and announce nothing."""
    return (ctx.voter_set.absent & ctx.attendance.unannounced_voters()) | ctx.open_round.partition.silent


def _may_have_quorum(ctx: Context) -> bool:
    """Return whether a record may still come, as far as this peer knows."""
    voter_set = ctx.voter_set
    return voter_set.rule.may_continue(voter_set.voters - _offline_voters(ctx))


def _is_vote_needed(ctx: Context) -> bool:
    """Return whether this peer is a voter, or would become one if its current attempt committed."""
    if ctx.is_voter:
        return not has_left(ctx)
    roster = ctx.open_round.roster
    if roster is None or not ctx.is_in_group:
        return False
    service = service_after(ctx.voter_set.origin.service, roster, [roster.update_bitmap])
    return ctx.me in VoterSet.after(ctx.run, roster, ctx.voter_set, service).peers


def has_left(ctx: Context) -> bool:
    """Return whether the last record says that this peer leaves. It is still a voter if the run needs its vote."""
    if ctx.leaves_from is None:
        return False
    if ctx.me in ctx.voter_set.stopped:
        return True
    if ctx.head.round < ctx.leaves_from:
        return False
    last = ctx.replica.archive.committed(ctx.head.round)
    if last is None:
        return False
    return any(participant.peer == ctx.me and participant.leaves for participant in last.roster.participants)


async def _until_leaders_have_record(ctx: Context) -> None:
    """Wait until the next round's reachable leaders have the last record, which may still be on this peer's uplink.

    Raises:
        TimeoutError: They do not have it within the grace time.
    """
    head_round = ctx.head.round
    leaders = sorted(ctx.voter_set.eligible_leaders - {ctx.me})
    async with asyncio.timeout(update_grace_s(ctx.run)):
        while True:
            await asyncio.sleep(_CHECK_EVERY_S)
            statuses = await asyncio.gather(*(ask_status(ctx, peer) for peer in leaders))
            if all(status is None or status.head >= head_round for status in statuses):
                return


def _report(ctx: Context, text: str) -> None:
    ctx.sink(events.Note(text=text, is_warning=ctx.is_voter))


# --- the end of a run -------------------------------------------------------------------------------------------------


def is_scoring(ctx: Context) -> bool:
    """Return whether the head is the final model, so that the open round only records its held-out loss."""
    return ctx.round == ctx.head.rules.scoring_round


def is_over(ctx: Context) -> bool:
    """Return whether the run has committed its final round, and no restart is about to undo that."""
    return 0 < ctx.head.rules.last_round <= ctx.head.round and not ctx.replica.is_restart_due


def finished_round(ctx: Context) -> int:
    """Return the round with which a run that is over has finished. Later records only carry the members' decisions."""
    round_number = ctx.head.round
    while round_number > ctx.head.rules.last_round:
        previous = ctx.replica.archive.committed(round_number - 1)
        if previous is None or previous.value.epoch != ctx.head.rules.epoch:
            break  # This round's amendment has moved the end.
        round_number -= 1
    return round_number


def ends_as_planned(ctx: Context) -> bool:
    """Return whether this peer has stopped in the last round of the learning rate decay, as the others will."""
    decay = ctx.run.charter.lr_decay
    return ctx.head.round == ctx.last_round == decay.from_round + decay.rounds - 1


async def until_alone(ctx: Context) -> None:
    """Wait until the run is finishing, and this peer has had neither company nor a quorum for a long time."""
    last_met_s = monotonic_s()
    while monotonic_s() - last_met_s < max(ALONE_S, handover_limit_s(ctx.run)):
        await asyncio.sleep(max(_MIN_STAY_S, poll_interval_s(ctx.run)))
        others = ctx.peer.announced().keys() - {ctx.me}
        has_end = ctx.replica.rulebook.upcoming.charter.run.final_rounds > 0  # A lone peer cannot record the amendment.
        is_finishing = has_end and not ctx.head.position.is_finish_postponed
        if others or ctx.voter_set.has_quorum([ctx.me]) or not is_finishing:
            last_met_s = monotonic_s()


async def stay_for_stragglers(ctx: Context) -> None:
    """Stay online for a limited time while other peers lack the final round, so that they can fetch it here."""
    until_s = monotonic_s() + handover_limit_s(ctx.run) + ctx.run.vector_transfer_s
    # Always stay a little, because the command that ends the run looks for the record without announcing itself.
    await asyncio.sleep(max(_MIN_STAY_S, 2 * update_grace_s(ctx.run)))
    while monotonic_s() < until_s:
        announced = ctx.peer.announced()
        if all(announcement.round >= ctx.round for peer, announcement in announced.items() if peer != ctx.me):
            return
        await asyncio.sleep(poll_interval_s(ctx.run))


def run_ended_event(ctx: Context) -> events.RunEnded | None:
    """Return the event that explains why this peer's rounds have ended, or None if it has reached `--max-rounds`."""
    if is_over(ctx):
        return events.RunEnded(round=ctx.head.round, is_final=True, reason="the run is finished")
    if ctx.last_round is not None and ctx.head.round >= ctx.last_round:
        return None
    reason = (
        "the run was finishing, and no other peer answers: start this peer again while one does, for the final model"
    )
    return events.RunEnded(round=ctx.head.round, is_final=False, reason=reason)
