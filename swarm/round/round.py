"""The recipe of a round. Read this first.

    wait for this peer's update, or for a reason to act without it   clocked.py
    attempt 1, 2, ...   lead it or follow its leader           lead.py, follow.py
        form                signed joins -> one signed roster    closing.py, seats.py, witnesses.py, spreading.py
        reduce              all-reduce with error feedback       swarm.reduce
        vote                durable votes -> certificate         acceptor.py, shared_steps.py
    commit              the successor becomes the head; what was not delivered is carried on   settle.py

Every attempt has another leader. An attempt ends committed, aborted (nothing happened) or in doubt: this peer voted and
holds no certificate. After a doubt the peer keeps its inputs, asks others, and goes on; Paxos carries its vote into the
next attempt. A record from another peer, or a later attempt that others are in, interrupts the current work.
"""

import asyncio
import hashlib
from dataclasses import dataclass

from swarm import events
from swarm.chain.quality import tally_of
from swarm.chain.records import Decided
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net.tasks import ended, first_of, to_the_end
from swarm.net.transport import StreamLostError
from swarm.round.aggregation import crossed
from swarm.round.asking import ask_around
from swarm.round.clocked import takes_updates, until_due
from swarm.round.context import Context
from swarm.round.deadlines import Phase
from swarm.round.follow import follow
from swarm.round.hardware import ensure_intact
from swarm.round.lead import lead
from swarm.round.outcome import Aborted, Committed, InDoubt, Offer, Outcome
from swarm.round.restart import take_restart
from swarm.round.shared_steps import commit
from swarm.round.successors import adopt

_EARLY_LOOK_S = 0.5
"""Seconds between two looks of a leader that trains, whether too many electors still train for a quorum."""
_FIRST_BACKOFF_S = 0.1
_LONGEST_BACKOFF_S = 2.0


@dataclass(frozen=True)
class Finished:
    """The round is committed and the head has moved."""

    committed: Committed
    offer: Offer | None
    """This peer's update; None if the round ended before it was ready."""


@dataclass(frozen=True)
class Behind:
    """Other peers are at least a round further: this one has to catch up first (swarm.sync.catchup)."""

    offer: Offer | None
    """This peer's update. Its round may have counted it before this peer fell behind."""


async def run_round(ctx: Context, pending: "asyncio.Future[Offer]") -> Finished | Behind:
    """Takes the open round to its commit. `pending` becomes this peer's update, possibly too late."""
    began_s = monotonic_s()
    attempt, failures = _first_attempt(ctx), 0
    is_clocked = ctx.run.charter.is_clocked
    while True:
        if not ctx.keeps_promises:
            attempt = 1  # the voters call this peer to theirs
        await (until_due if is_clocked else _until_needed)(ctx, pending, attempt)
        if (not failures) if is_clocked else (pending.done() and attempt == 1):
            began_s = monotonic_s()
        offer = pending.result() if pending.done() else None
        if ctx.is_restart_due:
            if not await take_restart(ctx):
                return Behind(offer)
            attempt = _first_attempt(ctx)
            continue
        if ctx.is_behind:
            ctx.news.known_head = 0
            return Behind(offer)
        attempt = max(attempt, ctx.news.called_attempt)
        ctx.enter_attempt(attempt)
        given = None if is_clocked and not takes_updates(ctx) else offer
        if is_clocked and given is not None and not given.ballots and not await ensure_intact(ctx):
            assert ctx.trainer.start_over is not None
            given.is_damaged = True
            pending = ctx.trainer.start_over()
            continue
        outcome = await _from_news(ctx) or await _attempt(ctx, attempt, given)
        match outcome:
            case Committed():
                await _advance(ctx, outcome, attempt, began_s)
                return Finished(outcome, offer)
            case Aborted(reason):
                ctx.sink(events.RoundAborted(round=ctx.round, attempt=attempt, reason=reason))
            case InDoubt():
                ctx.sink(events.RoundInDoubt(round=ctx.round, attempt=attempt))
            case None:
                continue  # called away, or told of a record: look again
        ctx.open.wanted_s, failures = None, failures + 1
        await ask_around(ctx)
        pending = _replaced(ctx, pending, outcome)
        _look_for_quorum(ctx, pending)
        await asyncio.sleep(_backoff_s(ctx.me, failures if is_clocked else attempt))
        attempt += 1


def _first_attempt(ctx: Context) -> int:
    """The attempt that this peer was last in, if it was in any in this term; else 1."""
    promised = ctx.acceptor.promised_in(ctx.round)
    return max(1, promised.attempt) if promised is not None and promised.term == ctx.electorate.term else 1


async def _until_needed(ctx: Context, pending: "asyncio.Future[Offer]", attempt: int) -> None:
    """Returns when there is an update, news, or guests that this peer has kept waiting long enough.

    A guest that comes much too early calls no leader away from its inner steps, since others are at theirs too.
    """
    while not (pending.done() or ctx.has_news):
        called = max(attempt, ctx.news.called_attempt)
        ballot = ctx.ballot(called)
        since_s = ctx.half_here_s(ballot)
        left_s = 3600.0
        if ballot.leader == ctx.me and since_s is not None:
            guests = {guest.peer for guest in ctx.seats.at(ctx.round, ballot)}
            if ctx.others.awaited(guests, ctx.others.unheard() - guests):
                left_s = _EARLY_LOOK_S
            else:
                left_s = max(since_s, ctx.open.early_s) + ctx.limit_s(Phase.JOIN, called) - monotonic_s()
                if left_s <= 0:
                    return
        await first_of(ended(pending), ctx.news.changed.wait(), ctx.seats.changed.wait(), asyncio.sleep(left_s))


async def _attempt(ctx: Context, attempt: int, offer: Offer | None) -> Outcome | None:
    """One attempt; None if news made it pointless."""
    ballot = ctx.ballot(attempt)
    ctx.sink(events.AttemptStarted(round=ctx.round, attempt=attempt, leader=ballot.leader))
    work = lead(ctx, ballot, offer) if ballot.leader == ctx.me else follow(ctx, ballot, offer)
    ctx.open.is_attempting = ctx.open.is_forming = True
    rules = ctx.run.rules.in_force
    task = asyncio.create_task(work)
    try:
        while not task.done():
            if ctx.news.record is not None or ctx.is_restart_due:
                return None
            # Mere claims of other peers do not stop an attempt that has its roster.
            if ctx.open.is_forming and (ctx.is_behind or ctx.news.called_attempt > attempt):
                return None
            if ctx.open.is_forming and ctx.run.rules.in_force != rules:
                return None
            await first_of(ended(task), ctx.news.changed.wait())
        return task.result()
    finally:
        ctx.open.is_attempting = ctx.open.is_forming = False
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def _from_news(ctx: Context) -> Committed | None:
    """Commits a record that another peer pushed, if it is valid and its results can be had."""
    record, ctx.news.record = ctx.news.record, None
    if record is None:
        return None
    try:
        return await commit(ctx, record, None, sorted(ctx.electorate.peers))
    except ProtocolError as error:
        ctx.sink(events.FrameRefused(peer="", reason=str(error)))
    except StreamLostError as error:
        ctx.sink(events.RoundAborted(round=ctx.round, attempt=0, reason=str(error)))
        await asyncio.sleep(_LONGEST_BACKOFF_S)  # the peer that pushed the record will push it again at once
        ctx.news.told_ahead(ctx.round)  # a catch-up downloads the state instead, or pauses the trainer
    return None


async def _advance(ctx: Context, outcome: Committed, attempt: int, began_s: float) -> None:
    """Makes the successor the head, and reports the round."""
    decided = outcome.decided
    await to_the_end(adopt(ctx, outcome))
    seconds = monotonic_s() - began_s
    if decided.value.is_empty:
        ctx.sink(events.RoundEmpty(round=ctx.head.round, attempt=attempt, peers=decided.roster.peers))
        return
    if decided.value.is_rejected:
        ctx.sink(_rejection(ctx, decided, attempt, seconds))
        return
    ctx.sink(
        events.RoundCommitted(
            round=ctx.head.round,
            attempt=attempt,
            peers=decided.roster.peers,
            contributors=tuple(decided.roster.peers[seat] for seat in sorted(decided.counted)),
            empty=tuple(decided.roster.peers[seat] for seat in sorted(decided.counted - decided.trained)),
            voters=len(ctx.electorate.voters),
            crossed=crossed(ctx.run, decided),
            is_thin=ctx.electorate.is_thin,
            state_digest=ctx.head.state_digest.hex(),
            seconds=seconds,
        )
    )


def _rejection(ctx: Context, decided: Decided, attempt: int, seconds: float) -> events.RoundRejected:
    value = decided.value
    found = tally_of(ctx.run, decided.roster, value.quality, base=value.base_digest, candidate=value.candidate)
    return events.RoundRejected(
        round=value.round,
        attempt=attempt,
        peers=decided.roster.peers,
        accepting=float(found.accepting),
        rejecting=float(found.rejecting),
        silent=found.silent,
        state_digest=value.state_digest.hex(),
        seconds=seconds,
    )


def _look_for_quorum(ctx: Context, pending: "asyncio.Future[Offer]") -> None:
    """Reports a missing quorum, and sends a trainer on that waits for this round's result."""
    missing = ctx.open.island.missing(ctx.electorate)
    if not missing:
        return
    electorate = ctx.electorate
    if not ctx.open.island.is_said:
        ctx.open.island.is_said = True
        ctx.sink(
            events.IslandBegan(
                round=ctx.round,
                present=float(electorate.voices.count(electorate.voters - missing)),
                needed=electorate.voices.all / 2,
                missing=tuple(sorted(missing)),
                trains=ctx.trainer.train_on is not None,
            )
        )
    if ctx.trainer.train_on is not None and pending.done() and ctx.trainer.train_on():
        ctx.open.island.updates += 1


def _replaced(ctx: Context, pending: "asyncio.Future[Offer]", outcome: Aborted | InDoubt) -> "asyncio.Future[Offer]":
    """Has the trainer make a new update if an attempt has failed, and no other attempt can take the old one.

    That is so after its self-mask went out in a secure sum, and if it has diverged: without other updates the round
    would never end. A peer that has voted waits: that value is proposed again, or the round goes on without its update.
    """
    offer = pending.result() if pending.done() and isinstance(outcome, Aborted) else None
    is_lost = offer is not None and (offer.is_spent or (offer.has_diverged and not offer.ballots))
    may_give = ctx.round > ctx.masks.spent_before
    if not (is_lost and may_give) or ctx.trainer.start_over is None or ctx.acceptor.accepted_in(ctx.round) is not None:
        return pending
    return ctx.trainer.start_over()


def _backoff_s(me: PeerId, attempt: int) -> float:
    """Seconds to wait after a failed attempt: longer each time, and different for every peer to avoid collisions."""
    spread = hashlib.sha256(f"{me}/{attempt}".encode()).digest()[0] / 255
    return min(_FIRST_BACKOFF_S * 1.5 ** min(attempt - 1, 16), _LONGEST_BACKOFF_S) * (0.5 + spread)
