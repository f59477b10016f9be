"""Takes one round from its start to its commit. Read this file first.

    wait until the round is due, or for a reason to act without an update      waiting.py, due.py
    attempt 1, 2, ...   as its leader or as a follower                         lead.py, follow.py
        form                signed joins -> one signed roster                  forming.py
        reduce              all-reduce with error feedback                     aggregation.py, swarm.reduce
        verify              recompute a sample of the means                    verification.py
        vote                durable votes -> certificate                       acceptor.py
        commit              the record is stored, and its state is the head    replica.py

A *join* is a peer's signed request to take part in an attempt, and a *certificate* is a quorum of votes for one value.

A round is one Paxos decision, and each attempt is one ballot with its own leader. An attempt ends in one of three ways:
it is committed, it is aborted before this peer has voted, or it is in doubt, which means that this peer has voted but
has no certificate. After a doubt the peer keeps its inputs, polls the other voters and tries again, and Paxos carries
its vote into the next attempt. A record from another peer, or a later attempt that others have entered, interrupts the
current work.

If the run tolerates faulty members, voters also endorse a value before they vote for it (`swarm.round.votes.acceptor`),
and change attempts only together (`Context.may_leave`).
"""

import asyncio
import hashlib
from dataclasses import dataclass
from typing import Protocol

from swarm import events
from swarm.chain.position import is_named_by_restart
from swarm.chain.restarts import ballot_term, read_restarts
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.tasks import cancel_all, first_of, run_uninterrupted, wait_until_done
from swarm.net.transport import StreamLostError
from swarm.round.attempts.follow import Follower
from swarm.round.attempts.lead import Leader
from swarm.round.attempts.shared_steps import commit
from swarm.round.context import Context
from swarm.round.monitoring.polling import poll_voters
from swarm.round.outcome import Aborted, AttemptError, Committed, InDoubt, Offer, Outcome, TrainerLink
from swarm.round.reports import report_round
from swarm.round.timing.shortages import lacks_quorum
from swarm.round.timing.waiting import takes_updates, until_due
from swarm.storage.stored_chain import encode_restarts

_FIRST_BACKOFF_S = 0.1
_LONGEST_BACKOFF_S = 2.0
_BACKOFF_GROWTH = 1.5
_MAX_BACKOFF_STEPS = 16


@dataclass(frozen=True)
class Finished:
    """The round is committed and the head has moved."""

    committed: Committed
    offer: Offer | None
    """This peer's update, or None if the round ended before it was ready."""


@dataclass(frozen=True)
class Behind:
    """Other peers are at least one round ahead, so this peer must catch up first (`swarm.sync.catchup`).

    A round also ends like this if this peer halts in it (`swarm.round.monitoring.halting`).
    """

    offer: Offer | None
    """This peer's update. Its round may have counted it before this peer fell behind."""


class Role(Protocol):
    """This peer's side of one attempt: a `Leader` or a `Follower`."""

    has_voted: bool

    async def form(self) -> None: ...
    async def reduce(self) -> None: ...
    async def vote(self) -> None: ...
    async def commit(self) -> Committed: ...
    def explain(self, error: Exception) -> str: ...
    def close(self) -> None: ...


async def run_round(ctx: Context, trainer: TrainerLink) -> Finished | Behind:
    """Make attempts at the open round until one commits, or until this peer turns out to be behind.

    The round does not depend on this peer's update, so it may commit before the trainer has delivered one.
    """
    began_s = monotonic_s()
    attempt = _first_attempt(ctx)
    failures = 0
    while True:
        if not ctx.is_voter:
            attempt = 1  # the voters will call this peer to their attempt
        await until_due(ctx, trainer, attempt)
        if not failures:
            began_s = monotonic_s()
        offer = trainer.offer

        if ctx.replica.is_restart_due:
            if not await take_restart(ctx):
                return Behind(offer)
            attempt = _first_attempt(ctx)
            continue
        if ctx.replica.is_behind or ctx.replica.is_halted:
            ctx.inbox.forget_known_head()
            return Behind(offer)

        attempt = max(attempt, ctx.inbox.called_attempt)
        ctx.enter_attempt(attempt)
        update = offer if takes_updates(ctx) else None
        # Before an update first leaves this peer, make sure that no bit has flipped in the base it was trained from.
        if update is not None and _is_unsent(update) and not await ctx.hardware.ensure_unflipped():
            update.is_damaged = True
            trainer.start_over()
            continue

        # Another peer may already have pushed this round's record, which makes an attempt unnecessary.
        outcome = await _commit_pushed_record(ctx)
        if outcome is None and not ctx.replica.is_halted:
            outcome = await _run_attempt(ctx, trainer, attempt, update)
        match outcome:
            case Committed():
                await run_uninterrupted(adopt(ctx, outcome))
                report_round(ctx, outcome.decided, attempt, seconds=monotonic_s() - began_s)
                return Finished(outcome, offer)
            case Aborted(reason):
                ctx.sink(events.RoundAborted(round=ctx.round, attempt=attempt, reason=reason))
            case InDoubt():
                ctx.sink(events.RoundInDoubt(round=ctx.round, attempt=attempt))
            case None:
                continue  # the attempt was interrupted, and the next pass handles the cause

        ctx.open_round.note_unclosed(None)  # An attempt that has failed is not led again.
        failures += 1
        await _recover_from_failure(ctx, trainer, outcome)
        await asyncio.sleep(_backoff_s(ctx.me, failures))
        await _wait_for_quorum(ctx, trainer)
        if ctx.may_leave(attempt):
            attempt += 1


async def take_part(role: Role) -> Outcome:
    """Run the four phases of an attempt, and return how it ended."""
    try:
        await role.form()
        await role.reduce()
        await role.vote()
        return await role.commit()
    except (AttemptError, StreamLostError, ProtocolError) as error:
        reason = role.explain(error)
        # Once this peer has voted, a quorum may have decided the value without this peer hearing of it.
        return InDoubt(reason) if role.has_voted else Aborted(reason)
    finally:
        role.close()


def _first_attempt(ctx: Context) -> int:
    """Return the attempt to start from: the last one that this peer has promised in the current term, or else 1."""
    promised = ctx.replica.acceptor.promised_in(ctx.round)
    if promised is None or promised.term != ctx.voter_set.term:
        return 1
    return max(1, promised.attempt)


async def _run_attempt(ctx: Context, trainer: TrainerLink, attempt: int, offer: Offer | None) -> Outcome | None:
    """Run one attempt as its leader or as a follower. Return None if something in the inbox has made it pointless."""
    ballot = ctx.ballot(attempt)
    ctx.sink(events.AttemptStarted(round=ctx.round, attempt=attempt, leader=ballot.leader))
    ctx.begin_attempt(ballot)
    role_class = Leader if ballot.leader == ctx.me else Follower
    role = role_class(ctx, trainer, ballot, offer)

    task = asyncio.create_task(take_part(role))
    try:
        while not task.done():
            # Records, restarts and evidence are verified, so they end an attempt in any phase.
            if ctx.inbox.record is not None or ctx.replica.is_restart_due or ctx.replica.is_halted:
                return None
            # Later rounds and attempts are mere claims, which must not stop an attempt that has its roster.
            if ctx.open_round.is_forming and (ctx.replica.is_behind or ctx.inbox.called_attempt > attempt):
                return None
            if ctx.open_round.is_forming and ctx.has_other_documents(ballot):
                return None
            await first_of(wait_until_done(task), ctx.inbox.changed.wait())

        outcome = task.result()
        joins_again = isinstance(outcome, Aborted) and ctx.open_round.is_forming and ctx.has_other_documents(ballot)
        return None if joins_again else outcome
    finally:
        ctx.open_round.end_attempt()
        ctx.aggregator.end_attempt()
        await cancel_all(task)
        ctx.leave_attempt()


async def _commit_pushed_record(ctx: Context) -> Committed | None:
    """Commit the record in the inbox. Return None if there is none, it is invalid, or its results are unavailable."""
    record = ctx.inbox.pop_record()
    if record is None:
        return None
    try:
        return await commit(ctx, record, candidate=None, holders=sorted(ctx.voter_set.peers))
    except ProtocolError as error:
        ctx.sink(events.FrameRefused(peer="", reason=str(error)))
    except StreamLostError as error:
        ctx.sink(events.RoundAborted(round=ctx.round, attempt=0, reason=str(error)))
        await asyncio.sleep(_LONGEST_BACKOFF_S)  # the peer that pushed the record will push it again at once
        ctx.inbox.note_peer_ahead(ctx.round)  # a catch-up downloads the state instead, or pauses the trainer
    return None


async def adopt(ctx: Context, outcome: Committed) -> None:
    """Make the state of a committed round the head, and open the next round.

    Raises:
        StateError: The disk refuses the new state.
    """
    await ctx.replica.advance(outcome.decided, outcome.successor)
    # End the reduction first, so that none of its threads adds a rounding error while those errors are settled.
    ctx.aggregator.end_round()
    if ctx.peer.is_auxiliary and outcome.successor.results is not None:
        ctx.aggregator.auxiliary_residual.settle(outcome.decided.value.chunk_digests)
    ctx.begin_round()


async def _recover_from_failure(ctx: Context, trainer: TrainerLink, outcome: Aborted | InDoubt) -> None:
    """Find out where the other voters stand after a failed attempt, and give the trainer new work if it needs some."""
    ctx.open_round.clear_want()
    await poll_voters(ctx)
    if _is_offer_lost(ctx, trainer.offer, outcome):
        _replace_offer(ctx, trainer)
    _handle_partition(ctx, trainer)


async def _wait_for_quorum(ctx: Context, trainer: TrainerLink) -> None:
    """Keep polling the voters while too few of them are online for an attempt, unless another peer begins one."""
    while lacks_quorum(ctx) and not ctx.replica.is_overtaken:
        is_called = ctx.open_round.wanted_since_s is not None
        if is_called or ctx.followers.connected(ctx.round, ctx.ballot(ctx.latest_attempt)):
            return
        await asyncio.sleep(_LONGEST_BACKOFF_S)
        await poll_voters(ctx)
        _handle_partition(ctx, trainer)


def _replace_offer(ctx: Context, trainer: TrainerLink) -> None:
    """Have the trainer replace a lost update, or if that would take many rounds' time, let this round go without it."""
    charter = ctx.run.charter
    # A fragment's next update needs the steps of half a pass over all fragments, which would hold up the others.
    is_slow_to_replace = charter.refuses_short_updates and charter.training.fragments > 1
    if is_slow_to_replace and trainer.offer is not None and trainer.offer.is_spent:
        ctx.open_round.note_spent()
    else:
        ctx.aggregator.release_update()
        trainer.start_over()


def _handle_partition(ctx: Context, trainer: TrainerLink) -> None:
    """If no quorum answers, report that once, and let a trainer that waits for this round's result continue."""
    partition = ctx.open_round.partition
    voter_set = ctx.voter_set
    missing = partition.missing(voter_set)
    if not missing:
        return

    may_train = ctx.run.charter.quorum.island and not ctx.peer.is_auxiliary
    if not partition.was_reported:
        partition.mark_reported()
        ctx.sink(
            events.IslandBegan(
                round=ctx.round,
                present=float(voter_set.vote_weights.count(voter_set.voters - missing)),
                needed=voter_set.quorum_threshold,
                missing=tuple(sorted(missing)),
                trains=may_train,
            )
        )
    if may_train and trainer.offer is not None and trainer.keep_training():
        partition.count_update()


def _is_offer_lost(ctx: Context, offer: Offer | None, outcome: Aborted | InDoubt) -> bool:
    """Return whether no later attempt can use this peer's update, so that the trainer must make a new one.

    Under secure aggregation, an update is lost once this peer has revealed the mask that kept its sum unreadable (its
    *self-mask*), because it must not enter a second sum. An update is also lost if it has diverged, because the round
    would never end unless another peer had an update.
    """
    if offer is None:
        return False
    # A peer that has voted keeps its update: either that value is proposed again, or the round continues without it.
    if isinstance(outcome, InDoubt) or ctx.replica.acceptor.accepted_in(ctx.round) is not None:
        return False
    # An earlier process revealed a self-mask in this round, so the round cannot take a new update either.
    if ctx.round == ctx.aggregator.masks.spent_before:
        return False
    return offer.is_spent or (offer.has_diverged and _is_unsent(offer))


def _is_unsent(offer: Offer) -> bool:
    """Return whether an update has not entered the all-reduce of any attempt yet."""
    return not offer.ballots


def _backoff_s(me: PeerId, failures: int) -> float:
    """Return the pause after a failed attempt. It grows each time, and differs between peers to avoid collisions."""
    jitter = hashlib.sha256(f"{me}/{failures}".encode()).digest()[0] / 255
    growth = _BACKOFF_GROWTH ** min(failures - 1, _MAX_BACKOFF_STEPS)
    return min(_FIRST_BACKOFF_S * growth, _LONGEST_BACKOFF_S) * (0.5 + jitter)


async def take_restart(ctx: Context) -> bool:
    """Put the founders' restart in the inbox into force. Return False if it names another record than the head's.

    A *restart* names new voters for a run that has lost its quorum, and begins a new *term* of ballots.

    This peer abandons its open votes. That is safe because a lost peer that returns follows the restart too, however
    far its own chain has grown.
    """
    documents = ctx.inbox.restarts
    newest = read_restarts(documents, ctx.run)
    if ballot_term(ctx.run, newest) <= ctx.voter_set.term:
        ctx.inbox.clear_restarts()  # a record has brought it in the meantime
        return True
    if not is_named_by_restart(ctx.run, documents, ctx.head.position):
        return False

    # The new term is on disk before this peer acts in it, so that a crash cannot return it to the old term.
    position = ctx.head.position.restarted(ctx.run, documents)
    voter_set = position.voter_set
    await ctx.replica.store.save_restarts(encode_restarts(voter_set.restarts))
    await ctx.replica.acceptor.begin_term(position.round, voter_set.term)
    ctx.replica.replace_voters(voter_set)
    if ctx.inbox.restarts == documents:  # a later restart may have arrived while this one was being saved
        ctx.inbox.clear_restarts()

    ctx.begin_round()
    ctx.followers.clear_before(ctx.round + 1, attempt=0)  # all of them joined in the old term
    is_voter = ctx.me in voter_set.peers
    ctx.sink(events.Restarted(term=newest.term, round=newest.round, voters=len(voter_set.voters), is_elector=is_voter))

    recipients = (voter_set.voters | ctx.peer.announced().keys()) - {ctx.me}
    ctx.peer.in_background(ctx.peer.push(sorted(recipients), wire.PushRestarts(voter_set.restarts)))
    return True
