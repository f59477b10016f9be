"""Implements the steps that a leader and its followers share: reduce, verify a proposed value, vote, and commit.

A *value* is the outcome that a leader proposes for a round, and its *results* are the averaged chunks. It names them
only by their digests, so a voter saves the results to disk before it saves its vote. Otherwise a power cut at all
voters could leave a decided round that can be neither completed nor replaced.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NoReturn

from swarm import events
from swarm.chain.records import Record, Value, value_digest
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.voter_set import sample_peers
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.calls import Caller
from swarm.net.transport import Buffer, StreamLostError
from swarm.reduce.reduction import Reduction
from swarm.round.attempts.broadcast import are_many
from swarm.round.context import Context
from swarm.round.outcome import Committed, ComputedState, Offer
from swarm.round.replica import Replica
from swarm.round.schemes.factory import summing_scheme
from swarm.round.timing.deadlines import reduce_limit_s
from swarm.storage.head import Successor, unchanged_successor
from swarm.storage.stored_chain import Archive, keep_results, save_decided
from swarm.sync.results import fetch_results
from swarm.vector.threads import Yielder

_AUXILIARY_SOURCES = 2
_OTHER_SOURCES = 5


@dataclass(frozen=True)
class Candidate:
    """A value that this peer could vote for, with all its results and the state that it leads to."""

    encoded: bytes
    digest: bytes
    value: Value
    results: Sequence[Buffer]
    successor: Successor


class EarlyStep:
    """An outer step that a follower takes on its own results, while the leader is still computing its proposal.

    The proposal nearly always names the same results, so the round waits for one outer step instead of two in a row.
    """

    def __init__(self, replica: Replica, reduction: Reduction, reducing: asyncio.Task[None]) -> None:
        """Start the step in the background, as soon as the task `reducing` has ended."""
        self._replica = replica
        self._reduction = reduction
        self._chunks = range(replica.run.grid.chunks)
        self._task = asyncio.create_task(self._compute(reducing))

    async def result_for(self, chunk_digests: tuple[bytes, ...]) -> ComputedState | None:
        """Wait for the step and return it, if it is based on these results. Otherwise cancel it and return None."""
        own_results = self._reduction.results
        if chunk_digests != own_results.digests():
            self.cancel()
        await asyncio.wait([self._task])
        if self._task.cancelled() or chunk_digests != own_results.digests():
            return None
        return self._task.result()

    def cancel(self) -> None:
        self._task.cancel()

    async def _compute(self, reducing: asyncio.Task[None]) -> ComputedState | None:
        await asyncio.wait([reducing])
        own_results = self._reduction.results
        if not own_results.are_complete:
            return None
        bitmaps = [own_results[chunk].contributors for chunk in self._chunks]
        if not any(any(bitmap) for bitmap in bitmaps):
            return None

        digests = own_results.digests()
        means = [own_results[chunk].data for chunk in self._chunks]
        roster = self._reduction.roster
        run = self._replica.run
        step = self._replica.step_for(run, roster, bitmaps)
        try:
            successor = await self._replica.compute(run, means, roster.effective_peers(bitmaps), step)
        except StateError:  # the step for the proposal will meet the full disk again, and report it
            return None
        return ComputedState(digests, means, successor)


async def begin_reduction(ctx: Context, roster: Roster, offer: Offer | None, *, form_s: float) -> Reduction:
    """Report the roster, ask the gate whether the update may leave, and open this peer's side of the all-reduce.

    Args:
        form_s: How long the roster took to form, for the event.

    Raises:
        ProtocolError: This roster's updates cannot be summed as the charter demands.
    """
    ctx.sink(
        events.RosterReady(
            round=roster.round,
            attempt=roster.ballot.attempt,
            leader=roster.ballot.leader,
            peers=roster.peers,
            form_s=form_s,
            capped=roster.capped,
        )
    )
    plan = ctx.aggregator.make_plan(ctx.run, roster)
    inspector = ctx.means.create_inspector(roster, plan)
    limits = None if inspector is None else inspector.limits
    verified = ctx.verifier.begin_attempt(roster, plan, limits)
    kept = None if verified is None else verified.kept
    sums = await ctx.aggregator.create_sums(roster, plan, offer, limits, kept)

    ctx.aggregator.end_reduction()
    if ctx.peer.is_auxiliary:
        sums.delivery.auxiliary_residual = ctx.aggregator.auxiliary_residual.begin(roster.round)
    reduction = Reduction(
        run=ctx.run,
        roster=roster,
        plan=plan,
        caller=ctx.peer.caller,
        gate=ctx.peer.gate,
        sums=sums,
        store=ctx.replica.archive.slots,
        limit_s=reduce_limit_s(ctx.run, roster, plan),
        sink=ctx.sink,
        inspector=inspector,
        kept=kept,
        opposed_results=None if verified is None else verified.opposed_results,
    )
    ctx.attendance.saw_roster(roster)
    ctx.aggregator.serve_reduction(reduction)
    ctx.inbox.changed.fire()  # wakes the all-reduce streams of peers that received the roster first
    return reduction


async def reduce(ctx: Context, reduction: Reduction) -> None:
    """Run a reduction to its end, measuring this peer's link meanwhile.

    Raises:
        StreamLostError: No owner is left.
    """
    roster = reduction.roster
    open_round = ctx.open_round
    began_s = monotonic_s()
    measuring = asyncio.create_task(ctx.peer.link.measure())
    try:
        await reduction.run()
    finally:
        measuring.cancel()
        open_round.note_failed_owners(reduction.failed_owners)
        # A leader gives up on empty results at once, which cancels its slower followers. One of those leads next.
        if roster.round == ctx.round:
            _note_undelivered(ctx, reduction)
        if reduction.arrivals.is_holding_up():
            ctx.aggregator.note_slow_link(roster.round)

    ctx.verifier.check_sample(reduction)
    took_s = monotonic_s() - began_s
    reduction.arrivals.took_s = took_s
    chunks = ctx.run.grid.chunks
    ctx.sink(events.Reduced(round=roster.round, attempt=roster.ballot.attempt, chunks=chunks, reduce_s=took_s))


def _note_undelivered(ctx: Context, reduction: Reduction) -> None:
    """Note whose missing updates have emptied a reduction's results, as far as this peer has received them."""
    roster = reduction.roster
    chunks = ctx.run.grid.chunks
    results = [reduction.results[chunk] for chunk in range(chunks) if chunk in reduction.results]
    undelivered = summing_scheme(ctx.run).find_undelivered(roster, results)
    ctx.open_round.note_undelivered(roster.ballot.attempt, undelivered)
    if (
        ctx.run.secure is None
    ):  # secure sums leave members out by a rule of their own (`swarm.round.schemes.leave_one_out`)
        leader = roster.ballot.leader
        leading_member = dict(ctx.voter_set.members).get(leader, leader)
        ctx.means.backoff.note_undelivered(roster.round, undelivered, leading_member, ctx.voter_set.faults)


async def verify_candidate(
    ctx: Context, encoded: bytes, holders: Sequence[PeerId], early: EarlyStep | None = None
) -> Candidate:
    """Verify an encoded value, fetch the results that this peer lacks, and compute the state that the value leads to.

    Args:
        holders: Peers that are known to have the results.
        early: A follower's step on its own results, which saves a second step if the value names the same ones.

    Raises:
        ProtocolError: The value does not follow this head, or leads to another state than it claims.
        StreamLostError: No reachable peer has its results.
    """
    value, roster = ctx.head.position.read(ctx.run, encoded)
    digest = value_digest(encoded)
    run = ctx.replica.run_of(value)
    ctx.aggregator.check_sums(run, value, roster)
    if value.step != ctx.replica.step_for(run, roster, value.contributors, is_rejected=value.is_rejected):
        raise ProtocolError("a value with another outer step than follows from its roster and the last record")
    if value.keeps_base:
        return Candidate(encoded, digest, value, (), unchanged_successor(ctx.head))

    _check_held_contributors(ctx.aggregator.reduction, value)
    effective_peers = roster.effective_peers(value.contributors)
    computed = None if early is None else await early.result_for(value.chunk_digests)
    if (
        computed is not None
        and computed.successor.effective_peers == effective_peers
        and computed.successor.step_settings == value.step
    ):
        results = computed.results
        successor = computed.successor
    else:
        results = await collect_results(
            run=run,
            value=value,
            digest=digest,
            reduction=ctx.aggregator.reduction,
            archive=ctx.replica.archive,
            caller=ctx.peer.caller,
            holders=_order_holders(holders, roster, ctx.me),
        )
        successor = await ctx.replica.compute(run, results, effective_peers, value.step)

    # Every peer computes the state itself, which keeps the Shared Base identical everywhere. After a mismatch it rules
    # out a fault of its own before it blames the leader.
    if successor.state_digest != value.state_digest:
        successor = await ctx.hardware.compute_again(value, results, successor)
    if successor.state_digest != value.state_digest:
        _refuse_other_state(ctx, value, roster, successor)
    if ctx.aggregator.next_ranges(run, successor.ranges, value.contributors) != value.ranges:
        raise ProtocolError(f"round {value.round} leads to other ranges of secure sums here than at its leader")
    return Candidate(encoded, digest, value, results, successor)


def _check_held_contributors(reduction: Reduction | None, value: Value) -> None:
    """Check that a value names the true contributors of the results that this peer has. Credit depends on them."""
    if reduction is None:
        return
    for chunk, (digest, bitmap) in enumerate(zip(value.chunk_digests, value.contributors, strict=True)):
        if reduction.results.digest(chunk) == digest and reduction.results[chunk].contributors != bitmap:
            raise ProtocolError(f"a value that names other contributors than the result for chunk {chunk} has")


def _refuse_other_state(ctx: Context, value: Value, roster: Roster, successor: Successor) -> NoReturn:
    """Blame the hardware of a value's leader, and raise ProtocolError, because this peer gets another state."""
    reason = "it leads to another state than this peer has computed twice; if no other peer says so, suspect this one"
    ctx.hardware.report_fault(roster.ballot.leader, reason, is_repaired=False)
    raise ProtocolError(
        f"round {value.round} leads to state {successor.state_digest.hex()[:16]} here and to "
        f"{value.state_digest.hex()[:16]} at its leader: one of the two machines does not compute as it should"
    )


def _order_holders(known_holders: Sequence[PeerId], roster: Roster, me: PeerId) -> list[PeerId]:
    """Return the peers to ask for missing results, in order."""
    sampled = result_sources(roster, me)
    if are_many(len(roster.participants)):
        return [*sampled, *known_holders]  # otherwise all late peers would ask the same one
    return [*known_holders[:1], *sampled, *known_holders[1:]]


def result_sources(roster: Roster, me: PeerId) -> list[PeerId]:
    """Return a few participants to fetch missing results from, auxiliary peers first.

    Every peer gets a different sample, because a leader on a home link could not serve all late peers.
    """
    auxiliary = [participant.peer for participant in roster.participants if participant.is_auxiliary]
    others = [participant.peer for participant in roster.participants if participant.dialable]
    if len(others) <= _OTHER_SOURCES:
        others = roster.peers  # the undialable ones can be reached through relays
    return sample_peers(auxiliary, _AUXILIARY_SOURCES, me) + sample_peers(others, _OTHER_SOURCES, me)


async def collect_results(
    *,
    run: Run,
    value: Value,
    digest: bytes,
    reduction: Reduction | None,
    archive: Archive,
    caller: Caller,
    holders: Iterable[PeerId],
) -> list[Buffer]:
    """Return the encoded results of a value in chunk order, fetching from `holders` those that this peer lacks.

    Raises:
        StreamLostError: The holders do not have all the missing results.
    """
    results: dict[int, Buffer] = {}
    yielder = Yielder()
    for chunk, chunk_digest in enumerate(value.chunk_digests):
        if reduction is not None and reduction.results.digest(chunk) == chunk_digest:
            results[chunk] = reduction.results[chunk].data
            continue
        stored = archive.result(value, digest, chunk)
        if stored is not None:
            results[chunk] = archive.hold(stored)
        await yielder.after(run.grid.length(chunk))

    chunks = range(run.grid.chunks)
    missing = [chunk for chunk in chunks if chunk not in results]
    results |= await fetch_results(
        run, caller, holders, value, digest, missing, check=run.check_result, hold=archive.hold
    )
    missing = [chunk for chunk in missing if chunk not in results]
    if missing:
        raise StreamLostError(f"nobody reachable holds {len(missing)} chunks of round {value.round}")
    return [results[chunk] for chunk in chunks]


async def save_results(ctx: Context, candidate: Candidate) -> None:
    """Keep the results of a value for peers that ask. A voter then has them on disk, with the state before them."""
    if ctx.is_voter:
        await ctx.replica.checkpoints.prepare_to_vote(ctx.head)
    if not candidate.value.keeps_base and candidate.digest not in ctx.open_round.saved_values:
        await _keep_results(ctx, candidate)
    ctx.open_round.note_saved(candidate.digest, candidate.encoded)


async def _keep_results(ctx: Context, candidate: Candidate) -> None:
    """Save the results of a value. If they are those of this peer's all-reduce, they have been written already."""
    writer = ctx.aggregator.results_writer
    if writer is not None and await writer.save_as(candidate.digest, candidate.value.chunk_digests):
        return
    await keep_results(ctx.replica.store, candidate.value.round, candidate.digest, candidate.results)


async def endorse(
    ctx: Context, ballot: wire.Ballot, candidate: Candidate, justified_in: wire.Ballot | None
) -> wire.Sealed | None:
    """Endorse a value durably, and return the signed endorsement. Return None if a promise or a lock forbids that.

    Raises:
        ProtocolError: A result is one that no honest owner produces.
        AttemptError: A result cannot be verified.
    """
    round_number = candidate.value.round
    # A value that a quorum has endorsed may be decided. Refusing it now would only deadlock with the locked voters.
    needs_checks = justified_in is None
    if needs_checks:
        await ctx.means.check(candidate.encoded, candidate.results)
    await save_results(ctx, candidate)
    if needs_checks:
        await ctx.verifier.verify(candidate.encoded, ballot)
    if ctx.replica.is_halted:
        return None
    if not await ctx.replica.acceptor.endorse(round_number, ballot, candidate.encoded, justified_in):
        return None
    return ctx.peer.seal(wire.Endorsement(ctx.run.id, round_number, ballot, candidate.digest))


async def vote(
    ctx: Context, ballot: wire.Ballot, candidate: Candidate, endorsements: tuple[wire.Sealed, ...] = ()
) -> wire.Sealed | None:
    """Vote durably for a value, and return the signed vote. Return None if this peer has promised a later ballot.

    If the run tolerates faults, a voter must pass a quorum's verified endorsements of this value in this ballot.

    A peer outside the voter set signs a vote too. It counts towards no quorum, but confirms the leader's state.

    Raises:
        ProtocolError: A result is one that no honest owner produces.
        AttemptError: A result cannot be verified.
    """
    round_number = candidate.value.round
    assert bool(endorsements) == (ctx.is_voter and ctx.voter_set.faults > 0)
    if not endorsements:  # otherwise `endorse` has checked them
        await ctx.means.check(candidate.encoded, candidate.results)
        await ctx.verifier.verify(candidate.encoded, ballot)

    # The order matters. The results are on disk before the vote, so that a decided value can always be completed. The
    # vote is on disk before it is signed, so that this peer reports it to later leaders even after a crash.
    await save_results(ctx, candidate)
    if ctx.replica.is_halted:
        return None
    if ctx.is_voter and not await ctx.replica.acceptor.accept(round_number, ballot, candidate.encoded, endorsements):
        return None
    return ctx.peer.seal(wire.Vote(run_id=ctx.run.id, round=round_number, ballot=ballot, value_digest=candidate.digest))


async def commit(ctx: Context, record: bytes, candidate: Candidate | None, holders: Sequence[PeerId]) -> Committed:
    """Verify a record of the open round, and store it together with the results that it decides.

    Args:
        candidate: The value that this peer has voted for, if any. The record may decide a different one.
        holders: Peers that are known to have the results.

    Raises:
        ProtocolError: The record is not what a quorum signed.
        StreamLostError: No reachable peer has its results, or this peer has halted.
    """
    decided = ctx.head.position.verify(ctx.run, record)
    if candidate is None or candidate.digest != decided.digest:
        encoded = wire.decode(record, Record).value
        candidate = await verify_candidate(ctx, encoded, [*holders, *decided.roster.peers])
        # A quorum has decided, so a bad result can no longer be refused. The check only reports its leader.
        with suppress(ProtocolError):
            await ctx.means.check(candidate.encoded, candidate.results)
        if not candidate.value.keeps_base:
            await _keep_results(ctx, candidate)

    await ctx.verifier.check_before_adopting(decided)
    if ctx.replica.is_halted:
        raise StreamLostError("this peer has halted, and adopts no record")
    # The record is stored after its results, so that the round can be replayed after a crash.
    await save_decided(ctx.replica.store, decided)
    ctx.broadcast.pass_on(wire.Committed(record))
    return Committed(decided, candidate.successor)
