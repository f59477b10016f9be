"""The steps that leader and followers share: reduce under a roster, check a proposed value, vote, commit.

Results are on disk before the vote. Otherwise a power cut at all voters could leave a decided round that can be neither
completed nor replaced.
"""

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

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
from swarm.round.broadcast import are_many
from swarm.round.context import Context
from swarm.round.deadlines import reduce_limit_s
from swarm.round.outcome import Committed, ComputedState, Offer
from swarm.round.replica import Replica
from swarm.storage.head import Successor, unchanged
from swarm.storage.stored_chain import Archive, keep
from swarm.sync.results import fetch_results
from swarm.vector.turns import Yielder

_AUXILIARY, _OTHERS = 2, 5


class EarlyStep:
    """A follower's outer step on the results of its own reduction, which it takes while the leader takes its own.

    A proposal nearly always names the same results. Then the round waits for one outer step instead of two in a row.
    """

    def __init__(self, replica: Replica, reduction: Reduction, reducing: "asyncio.Task[None]") -> None:
        self._replica, self._reduction, self._chunks = replica, reduction, range(replica.run.grid.chunks)
        self._task = asyncio.create_task(self._compute(reducing))

    async def on(self, chunk_digests: tuple[bytes, ...]) -> ComputedState | None:
        """Waits for the step if it is on these results. Else it ends the step, and returns None."""
        gathered = self._reduction.results
        if chunk_digests != gathered.digests():
            self.cancel()
        await asyncio.wait([self._task])
        return None if self._task.cancelled() or chunk_digests != gathered.digests() else self._task.result()

    def cancel(self) -> None:
        self._task.cancel()

    async def _compute(self, reducing: "asyncio.Task[None]") -> ComputedState | None:
        await asyncio.wait([reducing])
        gathered = self._reduction.results
        bitmaps = [gathered[chunk].contributors for chunk in self._chunks] if gathered.are_complete else []
        if not any(map(any, bitmaps)):
            return None
        digests, results = gathered.digests(), [gathered[chunk].data for chunk in self._chunks]
        replica, roster = self._replica, self._reduction.roster
        step = replica.step_for(replica.run, roster, bitmaps)
        try:
            successor = await replica.compute(results, roster.effective_peers(bitmaps), step)
        except StateError:  # the step for a proposal meets the full disk again, and reports it
            return None
        return ComputedState(digests, results, successor)


def result_sources(roster: Roster, me: PeerId) -> list[PeerId]:
    """Holders beside the leader, other ones for every peer. A leader's home link cannot serve all late peers."""
    auxiliary = [participant.peer for participant in roster.participants if participant.is_auxiliary]
    others = [participant.peer for participant in roster.participants if participant.dialable]
    if len(others) <= _OTHERS:
        others = roster.peers  # relays carry the bytes of the others
    return sample_peers(auxiliary, _AUXILIARY, me) + sample_peers(others, _OTHERS, me)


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
    """The encoded results of a value in grid order.

    Takes the results that this peer's reduction and archive hold, and asks `holders` for the rest.

    Raises:
        StreamLostError: the holders do not have all missing results.
    """
    found: dict[int, Buffer] = {}
    others = Yielder()
    for chunk, wanted in enumerate(value.chunk_digests):
        if reduction is not None and reduction.results.digest(chunk) == wanted:
            found[chunk] = reduction.results[chunk].data
            continue
        kept = archive.result(value, digest, chunk)
        if kept is not None:
            found[chunk] = archive.hold(kept)
        await others.after(run.grid.length(chunk))
    chunks = range(run.grid.chunks)
    missing = [chunk for chunk in chunks if chunk not in found]
    found |= await fetch_results(
        run, caller, holders, value, digest, missing, check=run.check_result, hold=archive.hold
    )
    missing = [chunk for chunk in missing if chunk not in found]
    if missing:
        raise StreamLostError(f"nobody reachable holds {len(missing)} chunks of round {value.round}")
    return [found[chunk] for chunk in chunks]


@dataclass(frozen=True)
class Candidate:
    """A value with all its results, and the state that it leads to."""

    encoded: bytes
    digest: bytes
    value: Value
    results: Sequence[Buffer]
    successor: Successor


async def begin_reduction(ctx: Context, roster: Roster, offer: Offer | None, *, form_s: float) -> Reduction:
    """Reports the roster, asks the gate about this peer's update, then opens this peer's side of the all-reduce.

    Raises:
        ProtocolError: this roster's updates cannot be summed as the charter demands.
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
    plan = ctx.aggregator.plan_of(ctx.run, roster)
    inspector = ctx.means.inspector_of(roster, plan) if ctx.run.secure is None else None  # masks have no length
    sums = await ctx.aggregator.sums_of(roster, plan, offer, None if inspector is None else inspector.limits)
    ctx.aggregator.end_reduction()
    if ctx.peer.is_auxiliary:
        sums.delivery.rounding = ctx.aggregator.rounding.begin(roster.round)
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
    )
    ctx.attendance.saw_roster(roster)
    ctx.aggregator.reduction = reduction
    ctx.inbox.changed.fire()
    return reduction


async def reduce(ctx: Context, reduction: Reduction) -> None:
    """Runs a reduction to its end. Raises StreamLostError if no owner is left."""
    began_s = monotonic_s()
    measuring = asyncio.create_task(ctx.peer.link.measure())
    try:
        await reduction.run()
    finally:
        measuring.cancel()
        if reduction.arrivals.is_holding_up():
            ctx.aggregator.slow_round = reduction.roster.round
    took_s = reduction.arrivals.took_s = monotonic_s() - began_s
    roster, chunks = reduction.roster, ctx.run.grid.chunks
    ctx.sink(events.Reduced(round=roster.round, attempt=roster.ballot.attempt, chunks=chunks, reduce_s=took_s))


async def verify_candidate(
    ctx: Context, encoded: bytes, holders: Sequence[PeerId], early: EarlyStep | None = None
) -> Candidate:
    """Checks a value, gets its missing results, and computes the state that it leads to.

    A rejected or empty value needs no results and leaves the state as it is.
    `early` is a follower's step on its own results, which saves a second one if the value has the same.

    Raises:
        ProtocolError: the value does not follow this head, or leads to another state than it says.
        StreamLostError: no reachable peer has its results.
    """
    value, roster = ctx.head.mark.read(ctx.run, encoded)
    digest = value_digest(encoded)
    run = ctx.replica.run_of(value)
    ctx.aggregator.check_sums(run, value, roster)
    if value.step != ctx.replica.step_for(run, roster, value.contributors, is_rejected=value.is_rejected):
        raise ProtocolError("a value with another outer step than follows from its roster and the last record")
    if value.keeps_base:
        return Candidate(encoded, digest, value, (), unchanged(ctx.head))
    peers = roster.effective_peers(value.contributors)
    own = None if early is None else await early.on(value.chunk_digests)
    if own is not None and (own.successor.peers, own.successor.step) == (peers, value.step):
        results, successor = own.results, own.successor
    else:
        first = 0 if are_many(len(roster.participants)) else 1  # all late peers of a large run would ask the same one
        results = await collect_results(
            run=ctx.replica.run_of(value),
            value=value,
            digest=digest,
            reduction=ctx.aggregator.reduction,
            archive=ctx.replica.archive,
            caller=ctx.peer.caller,
            holders=[*holders[:first], *result_sources(roster, ctx.me), *holders[first:]],
        )
        successor = await ctx.replica.compute(results, peers, value.step)
    if successor.state_digest != value.state_digest:
        successor = await ctx.hardware.compute_again(value, results, successor)
    if successor.state_digest != value.state_digest:
        reason = (
            "it leads to another state than this peer has computed twice; if no other peer says so, suspect this one"
        )
        ctx.hardware.report_fault(roster.ballot.leader, reason, is_repaired=False)
        raise ProtocolError(
            f"round {value.round} leads to state {successor.state_digest.hex()[:16]} here and to "
            f"{value.state_digest.hex()[:16]} at its leader: one of the two machines does not compute as it should"
        )
    if successor.ranges != value.ranges:
        raise ProtocolError(f"round {value.round} leads to other ranges of secure sums here than at its leader")
    return Candidate(encoded, digest, value, results, successor)


async def save_results(ctx: Context, held: Candidate) -> None:
    """Saves the results of a value, and gives them to peers that ask."""
    if not held.value.keeps_base and ctx.open_round.proposed is not held.encoded:
        await ctx.replica.store.save_results(held.value.round, held.digest, held.results)
    ctx.open_round.proposed = held.encoded


async def vote(ctx: Context, ballot: wire.Ballot, held: Candidate) -> wire.Sealed | None:
    """This peer's vote, or None if it has promised a later ballot. The results are on disk before the vote is.

    The vote of a peer outside the electorate counts for no quorum. It tells the leader that both got the same digest.

    Raises:
        ProtocolError: a result has a length that no honest owner makes.
    """
    await ctx.means.check(held.encoded, held.results)
    await save_results(ctx, held)
    if ctx.is_voter and not await ctx.replica.acceptor.accept(held.value.round, ballot, held.encoded):
        return None
    return ctx.peer.seal(wire.Vote(run_id=ctx.run.id, round=held.value.round, ballot=ballot, value_digest=held.digest))


async def commit(ctx: Context, record: bytes, held: Candidate | None, holders: Sequence[PeerId]) -> Committed:
    """Verifies a record of the open round, and stores it with the results that it decides.

    Raises:
        ProtocolError: the record is not what a quorum signed.
        StreamLostError: no reachable peer has its results.
    """
    decided = ctx.head.mark.verify(ctx.run, record)
    if held is None or held.digest != decided.digest:
        encoded = wire.decode(record, Record).value
        held = await verify_candidate(ctx, encoded, [*holders, *decided.roster.peers])
        with suppress(ProtocolError):  # a quorum has decided: all that is left is to name its leader
            await ctx.means.check(held.encoded, held.results)
        if not held.value.keeps_base:
            await ctx.replica.store.save_results(held.value.round, held.digest, held.results)
    await keep(ctx.replica.store, decided)
    ctx.broadcast.pass_on(wire.Committed(record))
    return Committed(decided, held.successor)
