"""Checks the lengths of a value's results, where rounds go by the clock, and says what holds a run back.

A voter may have fetched results by their digests, without the signatures of their owners. So it measures them itself.
"""

from collections.abc import Sequence

import numpy as np

from swarm import events
from swarm.chain.committee import helpers
from swarm.chain.lengths import Lengths, Limits, agree
from swarm.chain.records import Value
from swarm.chain.roster import Roster
from swarm.errors import ProtocolError
from swarm.net.transport import Buffer
from swarm.reduce.inspector import QUANTISED, Inspector, fault_of, measure
from swarm.reduce.plan import ReducePlan
from swarm.round.context import Context
from swarm.telemetry import warnings
from swarm.vector.turns import Turns

_ROUNDING = 1.01
"""A voter must not refuse a result that its leader's CPU has measured as just within the limits."""
_MANY = 0.25
_AT_LIMIT = 0.75
"""A result above this share of its limit was scaled down by its owner, or nearly so."""


def on_record(ctx: Context) -> Lengths:
    """The summary in the last record."""
    last = ctx.archive.committed(ctx.head.round) if ctx.run.charter.is_clocked else None
    return Lengths() if last is None else last.value.lengths


def inspector_of(ctx: Context, roster: Roster, plan: ReducePlan) -> Inspector:
    """The checks of a roster's all-reduce. Names the refused owners in it, and those that no other peer can replace."""
    refused = {sealed.author for sealed in roster.refused}
    ctx.suspects.hear(roster.refused, refused)
    for peer in sorted(refused & roster.index.keys()):
        seat = roster.index[peer]
        if plan.owner(plan.root, 0, plan.root.seats - {seat}) == seat:
            ctx.warn(warnings.cannot_replace(peer))
    return Inspector(ctx.run, roster, plan, Limits(ctx.run, roster, on_record(ctx)), ctx.identity, ctx.suspects.refuse)


async def summary(ctx: Context, value: Value, roster: Roster, results: Sequence[Buffer]) -> Lengths:
    """The summary that a value must state. Raises ProtocolError, and names the leader, if a result is wrong."""
    run = ctx.run_of(value)
    if value.keeps_base or not run.charter.is_clocked:
        return on_record(ctx)
    reduction = ctx.reduction
    inspector = reduction.inspector if reduction is not None and reduction.roster.digest == roster.digest else None
    measured = {} if inspector is None else inspector.measured
    limits = Limits(run, roster, on_record(ctx)) if inspector is None else inspector.limits
    scratch_c, others = np.empty(run.grid.length(0), np.float32), Turns()
    lengths_rms, at_limit = list[float](), 0
    for chunk, (bitmap, digest, data) in enumerate(zip(value.contributors, value.chunk_digests, results, strict=True)):
        rms = measured.get(digest)
        if rms is None:
            rms = measure(run.result_codec, data, scratch_c[: run.grid.length(chunk)])
            await others.after(run.grid.length(chunk))
        least, most = limits.least_rms(chunk, bitmap), limits.most_rms(chunk, bitmap)
        if fault := fault_of(chunk, rms, least / _ROUNDING, QUANTISED * most * _ROUNDING):
            reason = f"it has led the round, and its proposed result {fault}"
            ctx.sink(events.OwnerRefused(round=value.round, peer=roster.ballot.leader, reason=reason))
            raise ProtocolError(f"a value whose result {fault}")
        lengths_rms.append(rms)
        at_limit += rms > _AT_LIMIT * most
    _say(ctx, value, roster, at_limit)
    return limits.after(value.contributors, lengths_rms)


async def check(ctx: Context, encoded: bytes, results: Sequence[Buffer]) -> None:
    """Raises ProtocolError for a value with a wrong result, or with another summary than follows from its results."""
    value, roster = ctx.head.mark.read(ctx.run, encoded)
    if not agree(value.lengths, await summary(ctx, value, roster, results)):
        raise ProtocolError("a value with other lengths than its results have")


def _say(ctx: Context, value: Value, roster: Roster, at_limit: int) -> None:
    """Warns of updates that owners had to scale down, and of a round in which many updates were of no use."""
    if at_limit:
        ctx.warn(warnings.scaled_down(value.round, at_limit, len(value.contributors)))
    givers = {seat.peer for seat in roster.seats if seat.contributes}
    idle = sorted(givers - helpers(roster, value.contributors))
    if len(idle) > max(1, _MANY * len(givers)):
        ctx.warn(warnings.of_no_use(value.round, idle, len(givers)))
