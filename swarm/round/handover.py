"""Replaces voters that leave or are gone, while a quorum remains. Only runs whose rounds go by the clock do this.

Every record names the next voters. If no round of updates is due, a record without updates does that. Such a record
also carries amendments, revocations and restarts while nobody trains, and counts down a run's final rounds.
"""

import asyncio

from swarm import events
from swarm.chain.committee import service_after
from swarm.chain.electorate import Electorate
from swarm.chain.restarts import read_restart
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.round.asking import ask_status
from swarm.round.context import SHORT_CALL_S, Context
from swarm.round.timer import grace_s

NOT_NEEDED = "not_needed"
"""Code of a leader's refusal: the roster has no update, and would change nothing else."""
_LOOK_EVERY_S = 0.2
_GRACES = 8


def limit_s(run: Run) -> float:
    """The longest hand-over: a round that has just begun, and a few attempts at a record."""
    return run.charter.training.round_seconds + _GRACES * grace_s(run) + SHORT_CALL_S


def wants_record(ctx: Context) -> bool:
    """Whether this voter has a reason for a record that cannot wait for updates."""
    if not ctx.is_voter:
        return False
    if ctx.is_leaving:
        return not _has_left(ctx)
    if monotonic_s() < max(ctx.open.rests_until_s, ctx.open.began_s + 2 * grace_s(ctx.run)):
        return False  # announcements of new voters may still be on their way
    # After a rollback, trainers may download for an hour. The founder waits for the record, and newcomers need it.
    if any(read_restart(document, ctx.run).undoes for document in ctx.electorate.restarts):
        return True
    if ctx.others.unheard():
        return True
    # Trainers may announce themselves and give nothing, as while they wait for text or memory.
    waited_s, has_trainer = monotonic_s() - ctx.open.began_s, ctx.others.have_trainer()
    if _has_documents(ctx):
        return not has_trainer or waited_s >= limit_s(ctx.run)
    due_s = limit_s(ctx.run) if has_trainer else ctx.run.charter.training.round_seconds
    return ctx.head.rules.last_round > 0 and waited_s >= due_s


def is_record_needed(ctx: Context, roster: Roster) -> bool:
    """Whether a roster without updates is worth a record."""
    staying = {seat.peer for seat in roster.seats if not seat.leaves}
    return _has_documents(ctx) or ctx.head.rules.last_round > 0 or not ctx.electorate.peers <= staying


def rest(ctx: Context) -> None:
    """Asks for no record for a while. A voter whose clock is wrong seems gone from the DHT, and comes when called."""
    ctx.open.rests_until_s = monotonic_s() + limit_s(ctx.run)


async def hand_over(ctx: Context) -> None:
    """Returns once the run does not need this peer's vote, or cannot replace it. Rounds must be running meanwhile."""
    if not ctx.run.charter.is_clocked:
        return
    ctx.leaves_from = ctx.round
    if not _is_needed(ctx):
        return
    if ctx.electorate.voters <= {ctx.me} and not ctx.others.have_dialable():
        _say(ctx, "no other peer can be dialled, so this one stays the only voter: rounds pause until it is back")
        ctx.leaves_from = None
        return
    ctx.news.changed.fire()
    try:
        async with asyncio.timeout(limit_s(ctx.run)):
            while _is_needed(ctx) and not ctx.open.island.missing(ctx.electorate):  # noqa: ASYNC110
                await asyncio.sleep(_LOOK_EVERY_S)
            await _until_known(ctx)
    except TimeoutError:
        pass
    finally:
        _say(ctx, _outcome(ctx))


def _outcome(ctx: Context) -> str:
    if not ctx.is_voter:
        return "other peers vote from now on"
    if ctx.electorate.has_quorum(ctx.electorate.voters - ctx.open.island.silent - {ctx.me}):
        return "this peer leaves before its vote is handed over: the other voters replace it if they stay"
    return "this peer leaves as a voter: rounds pause until a quorum is back, or until `tapestry run recover`"


def _is_needed(ctx: Context) -> bool:
    """Whether this peer votes now, or would after the attempt that it is in."""
    if ctx.is_voter:
        return not _has_left(ctx)
    roster = ctx.open.roster
    if roster is None or not ctx.is_in_group:
        return False
    service = service_after(ctx.run, ctx.electorate.origin.service, roster, [roster.givers])
    return ctx.me in Electorate.after(ctx.run, roster, ctx.electorate, service).peers


def _has_left(ctx: Context) -> bool:
    """Whether a record has this peer's goodbye. It stays a voter even so if no other peer could take over."""
    if ctx.leaves_from is None or ctx.head.round < ctx.leaves_from:
        return False
    last = ctx.archive.committed(ctx.head.round)
    return last is not None and any(seat.peer == ctx.me and seat.leaves for seat in last.roster.seats)


async def _until_known(ctx: Context) -> None:
    """Waits until a next leader has the last record, which may still be on this peer's uplink. Raises TimeoutError."""
    head, leaders = ctx.head.round, sorted(ctx.electorate.leading - {ctx.me})
    async with asyncio.timeout(grace_s(ctx.run)):
        while True:
            await asyncio.sleep(_LOOK_EVERY_S)
            answers = await asyncio.gather(*(ask_status(ctx, peer) for peer in leaders))
            if all(status is None or status.head >= head for status in answers):
                return


def _has_documents(ctx: Context) -> bool:
    return bool(ctx.rulebook.brings or ctx.electorate.restarts)


def _say(ctx: Context, text: str) -> None:
    ctx.sink(events.Note(text=text, is_warning=ctx.is_voter))
