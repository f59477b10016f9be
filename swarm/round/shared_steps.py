"""The steps that leader and followers share: reduce under a roster, check a proposed value, vote, commit."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from swarm import events
from swarm.chain.committee import refused, unproven
from swarm.chain.records import Record, Value, value_digest
from swarm.chain.roster import Roster
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import Buffer
from swarm.reduce.plan import Owning, ReducePlan
from swarm.reduce.reduction import Reduction
from swarm.round import hardware, lengths, successors
from swarm.round.aggregation import check_sums, sums_of
from swarm.round.context import Context
from swarm.round.deadlines import reduce_limit_s
from swarm.round.outcome import Committed, Offer
from swarm.round.results import complete, helpers_in
from swarm.round.spreading import are_many, pass_on
from swarm.round.successors import EarlyStep
from swarm.storage.head import Successor, unchanged
from swarm.storage.stored_chain import keep


@dataclass(frozen=True)
class Candidate:
    """A value with all its results, and the state that it leads to."""

    encoded: bytes
    digest: bytes
    value: Value
    results: Sequence[Buffer]
    successor: Successor


async def begin_reduction(ctx: Context, roster: Roster, offer: Offer | None) -> Reduction:
    """Asks the gate about this peer's update, then opens this peer's side of the roster's all-reduce.

    Raises:
        ProtocolError: this roster's updates cannot be summed as the charter demands.
    """
    run = ctx.run
    service, is_clocked = ctx.electorate.origin.service, run.charter.is_clocked
    owning = Owning.of(run, unproven(roster, service), refused(roster, service)) if is_clocked else None
    plan = ReducePlan(roster, run.grid.chunks, run.charter.reduce.levels, run.least_members, owning)
    inspector = lengths.inspector_of(ctx, roster, plan) if is_clocked else None
    sums = await sums_of(ctx, roster, plan, offer, None if inspector is None else inspector.limits)
    ctx.end_reduction()
    if ctx.is_auxiliary:
        sums.delivery.rounding = ctx.rounding.begin(roster.round)
    reduction = Reduction(
        run=ctx.run,
        roster=roster,
        plan=plan,
        caller=ctx.caller,
        gate=ctx.gate,
        sums=sums,
        store=ctx.archive.slots,
        limit_s=reduce_limit_s(ctx.run, roster, plan),
        sink=ctx.sink,
        inspector=inspector,
    )
    ctx.others.saw_roster(roster)
    ctx.use_reduction(reduction)
    return reduction


async def reduce(ctx: Context, reduction: Reduction) -> None:
    """Runs a reduction to its end. Raises StreamLostError if no owner is left."""
    began_s = monotonic_s()
    measuring = asyncio.create_task(ctx.link.measure())
    try:
        await reduction.run()
    finally:
        measuring.cancel()
    reduction.arrivals.took_s = monotonic_s() - began_s
    ctx.sink(
        events.Reduced(
            round=reduction.roster.round,
            attempt=reduction.roster.ballot.attempt,
            chunks=ctx.run.grid.chunks,
            reduce_s=reduction.arrivals.took_s,
        )
    )


async def candidate(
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
    run = ctx.run_of(value)
    check_sums(ctx, run, value, roster)
    if value.keeps_base:
        return Candidate(encoded, digest, value, (), unchanged(ctx.head))
    peers = roster.effective_peers(value.contributors)
    own = None if early is None else await early.on(value.chunk_digests)
    if own is not None and own.successor.peers == peers:
        results, successor = own.results, own.successor
    else:
        results = await _results_of(ctx, value, digest, roster, holders)
        successor = await successors.compute(ctx, results, peers)
    if successor.state_digest != value.state_digest:
        successor = await hardware.compute_again(ctx, value, results, successor)
    if successor.state_digest != value.state_digest:
        reason = (
            "it leads to another state than this peer has computed twice; if no other peer says so, suspect this one"
        )
        hardware.name(ctx, roster.ballot.leader, reason, is_repaired=False)
        raise ProtocolError(
            f"round {value.round} leads to state {successor.state_digest.hex()[:16]} here and to "
            f"{value.state_digest.hex()[:16]} at its leader: one of the two machines does not compute as it should"
        )
    if successor.ranges != value.ranges:
        raise ProtocolError(f"round {value.round} leads to other ranges of secure sums here than at its leader")
    return Candidate(encoded, digest, value, results, successor)


async def _results_of(
    ctx: Context, value: Value, digest: bytes, roster: Roster, holders: Sequence[PeerId]
) -> list[Buffer]:
    run = ctx.run_of(value)
    if ctx.run.charter.is_clocked:
        first = 0 if are_many(run, len(roster.seats)) else 1  # all late peers of a large run would ask the same one
        holders = [*holders[:first], *helpers_in(roster, ctx.me), *holders[first:]]
    return await complete(
        run=run,
        value=value,
        digest=digest,
        reduction=ctx.reduction,
        archive=ctx.archive,
        caller=ctx.caller,
        holders=holders,
    )


async def hold(ctx: Context, held: Candidate) -> None:
    """Saves the results of a value, and gives them to peers that ask."""
    if not held.value.keeps_base and ctx.open.proposed is not held.encoded:
        await ctx.store.save_results(held.value.round, held.digest, held.results)
    ctx.open.proposed = held.encoded


async def vote(ctx: Context, ballot: wire.Ballot, held: Candidate) -> wire.Sealed | None:
    """This peer's vote, or None if it has promised a later ballot. The results are on disk before the vote is.

    The vote of a peer outside the electorate counts for no quorum. It tells the leader that both got the same digest.

    Raises:
        ProtocolError: a result has a length that no honest owner makes.
    """
    await lengths.check(ctx, held.encoded, held.results)
    await hold(ctx, held)
    if ctx.keeps_promises and not await ctx.acceptor.accept(held.value.round, ballot, held.encoded):
        return None
    return ctx.seal(wire.Vote(run_id=ctx.run.id, round=held.value.round, ballot=ballot, value_digest=held.digest))


async def commit(ctx: Context, record: bytes, held: Candidate | None, holders: Sequence[PeerId]) -> Committed:
    """Verifies a record of the open round, and stores it with the results that it decides.

    Raises:
        ProtocolError: the record is not what a quorum signed.
        StreamLostError: no reachable peer has its results.
    """
    decided = ctx.head.mark.verify(ctx.run, record)
    if held is None or held.digest != decided.digest:
        encoded = wire.decode(record, Record).value
        held = await candidate(ctx, encoded, [*holders, *decided.roster.peers])
        with suppress(ProtocolError):  # a quorum has decided: all that is left is to name its leader
            await lengths.check(ctx, held.encoded, held.results)
        if not held.value.keeps_base:
            await ctx.store.save_results(held.value.round, held.digest, held.results)
    await keep(ctx.store, decided)
    pass_on(ctx, wire.Committed(record))
    return Committed(decided, held.successor)
