"""The recipe of a round. Read this first.

    wait until the round is due, or for a reason to act without an update      due.py, handover.py
    attempt 1, 2, ...   as its leader or as a follower                         lead.py, follow.py
        form                signed joins -> one signed roster                  forming.py
        reduce              all-reduce with error feedback                     aggregation.py, swarm.reduce
        vote                durable votes -> certificate                       acceptor.py
        commit              the record is stored, and its state is the head    replica.py

Every attempt has another leader. An attempt ends committed, aborted (nothing happened) or in doubt: this peer voted and
holds no certificate. After a doubt the peer keeps its inputs, asks others, and goes on; Paxos carries its vote into the
next attempt. A record from another peer, or a later attempt that others are in, interrupts the current work.
"""

import asyncio
import hashlib
from dataclasses import dataclass, replace
from typing import Protocol

from swarm import events
from swarm.chain.position import is_named_by_restart
from swarm.chain.quality import tally_of
from swarm.chain.records import Decided
from swarm.chain.restarts import ballot_term, read_restarts
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.tasks import cancel_all, first_of, run_uninterrupted, wait_until_done
from swarm.net.transport import StreamLostError
from swarm.round.aggregation import describe_crossing
from swarm.round.context import Context
from swarm.round.follow import Follower
from swarm.round.handover import takes_updates, until_due
from swarm.round.lead import Leader
from swarm.round.outcome import Aborted, AttemptError, Committed, InDoubt, Offer, Outcome, TrainerLink
from swarm.round.polling import poll_voters
from swarm.round.shared_steps import commit
from swarm.storage.stored_chain import encode_restarts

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


class Role(Protocol):
    """This peer's side of one attempt, as its leader or as a follower."""

    has_voted: bool

    async def form(self) -> None: ...
    async def reduce(self) -> None: ...
    async def vote(self) -> None: ...
    async def commit(self) -> Committed: ...
    def explain(self, error: Exception) -> str: ...
    def close(self) -> None: ...


async def run_round(ctx: Context, trainer: TrainerLink) -> Finished | Behind:
    """Takes the open round to its commit. The trainer's update may come too late for it."""
    began_s, attempt, failures = monotonic_s(), _first_attempt(ctx), 0
    while True:
        if not ctx.is_voter:
            attempt = 1  # the voters call this peer to theirs
        await until_due(ctx, trainer, attempt)
        if not failures:
            began_s = monotonic_s()
        offer = trainer.offer
        if ctx.replica.is_restart_due:
            if not await take_restart(ctx):
                return Behind(offer)
            attempt = _first_attempt(ctx)
            continue
        if ctx.replica.is_behind:
            ctx.inbox.known_head = 0
            return Behind(offer)
        attempt = max(attempt, ctx.inbox.called_attempt)
        ctx.enter_attempt(attempt)
        given = offer if takes_updates(ctx) else None
        if given is not None and not given.ballots and not await ctx.hardware.ensure_unflipped():
            given.is_damaged = True
            trainer.start_over()
            continue
        match outcome := await _from_news(ctx) or await _attempt(ctx, trainer, attempt, given):
            case Committed():
                await _advance(ctx, outcome, attempt, began_s)
                return Finished(outcome, offer)
            case Aborted(reason):
                ctx.sink(events.RoundAborted(round=ctx.round, attempt=attempt, reason=reason))
            case InDoubt():
                ctx.sink(events.RoundInDoubt(round=ctx.round, attempt=attempt))
            case None:
                continue  # called away, or told of a record: look again
        ctx.open_round.wanted_s, failures = None, failures + 1
        await poll_voters(ctx)
        if _is_lost(ctx, trainer.offer, outcome):
            trainer.start_over()
        _look_for_quorum(ctx, trainer)
        await asyncio.sleep(_backoff_s(ctx.me, failures))
        attempt += 1


async def take_part(role: Role) -> Outcome:
    """The four phases of an attempt."""
    try:
        await role.form()
        await role.reduce()
        await role.vote()
        return await role.commit()
    except (AttemptError, StreamLostError, ProtocolError) as error:
        reason = role.explain(error)
        return InDoubt(reason) if role.has_voted else Aborted(reason)
    finally:
        role.close()


def _first_attempt(ctx: Context) -> int:
    """The attempt that this peer was last in, if it was in any in this term; else 1."""
    promised = ctx.replica.acceptor.promised_in(ctx.round)
    return max(1, promised.attempt) if promised is not None and promised.term == ctx.voter_set.term else 1


async def _attempt(ctx: Context, trainer: TrainerLink, attempt: int, offer: Offer | None) -> Outcome | None:
    """One attempt; None if news made it pointless."""
    ballot = ctx.ballot(attempt)
    ctx.sink(events.AttemptStarted(round=ctx.round, attempt=attempt, leader=ballot.leader))
    role = (Leader if ballot.leader == ctx.me else Follower)(ctx, trainer, ballot, offer)
    ctx.open_round.is_attempting = ctx.open_round.is_forming = True
    rules = ctx.run.rules.in_force
    task = asyncio.create_task(take_part(role))
    try:
        while not task.done():
            if ctx.inbox.record is not None or ctx.replica.is_restart_due:
                return None
            # Mere claims of other peers do not stop an attempt that has its roster.
            if ctx.open_round.is_forming and (ctx.replica.is_behind or ctx.inbox.called_attempt > attempt):
                return None
            if ctx.open_round.is_forming and ctx.run.rules.in_force != rules:
                return None
            await first_of(wait_until_done(task), ctx.inbox.changed.wait())
        return task.result()
    finally:
        ctx.open_round.is_attempting = ctx.open_round.is_forming = False
        await cancel_all(task)


async def _from_news(ctx: Context) -> Committed | None:
    """Commits a record that another peer pushed, if it is valid and its results can be had."""
    record, ctx.inbox.record = ctx.inbox.record, None
    if record is None:
        return None
    try:
        return await commit(ctx, record, None, sorted(ctx.voter_set.peers))
    except ProtocolError as error:
        ctx.sink(events.FrameRefused(peer="", reason=str(error)))
    except StreamLostError as error:
        ctx.sink(events.RoundAborted(round=ctx.round, attempt=0, reason=str(error)))
        await asyncio.sleep(_LONGEST_BACKOFF_S)  # the peer that pushed the record will push it again at once
        ctx.inbox.note_peer_ahead(ctx.round)  # a catch-up downloads the state instead, or pauses the trainer
    return None


async def adopt(ctx: Context, outcome: Committed) -> None:
    """Makes a committed round's successor the head, and opens the next round. Raises StateError."""
    await ctx.replica.advance(outcome.decided, outcome.successor)
    ctx.aggregator.end_round()  # no thread may note a loss while the losses are settled
    if ctx.peer.is_auxiliary and outcome.successor.results is not None:
        ctx.aggregator.rounding.settle(outcome.decided.value.chunk_digests)
    ctx.begin_round()


async def _advance(ctx: Context, outcome: Committed, attempt: int, began_s: float) -> None:
    """Makes the successor the head, and reports the round."""
    decided = outcome.decided
    await run_uninterrupted(adopt(ctx, outcome))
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
            contributors=tuple(decided.roster.peers[participant] for participant in sorted(decided.counted)),
            empty=tuple(decided.roster.peers[participant] for participant in sorted(decided.counted - decided.trained)),
            voters=len(ctx.voter_set.voters),
            crossed=describe_crossing(ctx.run, decided),
            is_thin=ctx.voter_set.is_thin,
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


def _look_for_quorum(ctx: Context, trainer: TrainerLink) -> None:
    """Reports a missing quorum, and sends a trainer on that waits for this round's result."""
    missing = ctx.open_round.partition.missing(ctx.voter_set)
    if not missing:
        return
    voter_set, trains = ctx.voter_set, ctx.run.charter.quorum.island and not ctx.peer.is_auxiliary
    if not ctx.open_round.partition.was_reported:
        ctx.open_round.partition.was_reported = True
        ctx.sink(
            events.IslandBegan(
                round=ctx.round,
                present=float(voter_set.vote_weights.count(voter_set.voters - missing)),
                needed=voter_set.vote_weights.total / 2,
                missing=tuple(sorted(missing)),
                trains=trains,
            )
        )
    if trains and trainer.offer is not None and trainer.keep_training():
        ctx.open_round.partition.updates += 1


def _is_lost(ctx: Context, offer: Offer | None, outcome: Aborted | InDoubt) -> bool:
    """Whether no other attempt can take the update after this one has failed, so that the trainer must make a new one.

    That is so after its self-mask went out in a secure sum, and if it has diverged: without other updates the round
    would never end. A peer that has voted waits: that value is proposed again, or the round goes on without its update.
    """
    if offer is None or isinstance(outcome, InDoubt) or ctx.replica.acceptor.accepted_in(ctx.round) is not None:
        return False
    may_give = ctx.round != ctx.aggregator.masks.spent_before
    return may_give and (offer.is_spent or (offer.has_diverged and not offer.ballots))


def _backoff_s(me: PeerId, attempt: int) -> float:
    """Seconds to wait after a failed attempt: longer each time, and different for every peer to avoid collisions."""
    spread = hashlib.sha256(f"{me}/{attempt}".encode()).digest()[0] / 255
    return min(_FIRST_BACKOFF_S * 1.5 ** min(attempt - 1, 16), _LONGEST_BACKOFF_S) * (0.5 + spread)


async def take_restart(ctx: Context) -> bool:
    """Puts a restart from other peers in force if it names this peer's head. False if it names another record.

    Open votes are given up, since lost peers that return follow the restart from any depth.
    """
    documents = ctx.inbox.restarts
    newest = read_restarts(documents, ctx.run)
    if ballot_term(ctx.run, newest) <= ctx.voter_set.term:
        ctx.inbox.restarts = ()  # a record has brought it meanwhile
        return True
    if not is_named_by_restart(ctx.run, documents, ctx.head.mark):
        return False
    mark = ctx.head.mark.restarted(ctx.run, documents)
    await ctx.replica.store.save_restarts(encode_restarts(mark.voter_set.restarts))
    await ctx.replica.acceptor.begin_term(mark.round, mark.voter_set.term)
    ctx.replica.head = replace(ctx.head, voter_set=mark.voter_set)
    if ctx.inbox.restarts == documents:  # a later restart may have come while this one was saved
        ctx.inbox.restarts = ()
    ctx.begin_round()
    ctx.followers.clear_before(ctx.round + 1, 0)
    voters, is_elector = len(mark.voter_set.voters), ctx.me in mark.voter_set.peers
    ctx.sink(events.Restarted(term=newest.term, round=newest.round, voters=voters, is_elector=is_elector))
    others = (mark.voter_set.voters | ctx.peer.announced().keys()) - {ctx.me}
    ctx.peer.in_background(ctx.peer.push(sorted(others), wire.PushRestarts(mark.voter_set.restarts)))
    return True
