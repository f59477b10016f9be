"""The parts of a round that depend on how the charter wants updates summed (`aggregation`).

Each function begins with the case of a plain mean. The rest is about secure sums: which peers give to them under a
roster, and what a join and a value must say of them.
"""

from collections.abc import Sequence
from typing import Literal

from swarm import events
from swarm.chain.lengths import Limits
from swarm.chain.records import Decided, Value
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.manifest import CROSSING_MEMBERS
from swarm.charter.rules import SECURE_MEMBERS
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.delivery import Delivery
from swarm.reduce.open_sums import GuardedOpenSums, OpenSums
from swarm.reduce.plan import ReducePlan
from swarm.reduce.secure.circles import Circles, circles_of, members_in
from swarm.reduce.secure.stage import Stage
from swarm.reduce.secure.sums import MaskedSums
from swarm.reduce.sums import Sums
from swarm.round.context import Context
from swarm.round.contributing import contribution
from swarm.round.outcome import Offer
from swarm.sovereignty.reasons import Reason
from swarm.vector.grid import Vector
from swarm.vector.secure_codes import pack_ranges


async def sums_of(ctx: Context, roster: Roster, plan: ReducePlan, offer: Offer | None, limits: Limits | None) -> Sums:
    """The sums of a roster, with what the gate lets out of this peer's offer.

    Raises:
        ProtocolError: the charter wants secure sums, and this roster can have none.
    """
    run = ctx.run
    if run.secure is None:
        given = await contribution(ctx, roster, plan, offer)
        open_sums = GuardedOpenSums(run, roster, ctx.judge, limits) if run.is_guarded else OpenSums(run, roster)
        return Sums(Delivery(run, given, ctx.residuals), open_sums)
    masking = Masking(ctx, roster, plan)
    taken = offer if offer is not None and masking.takes(offer) else None
    given = await contribution(ctx, roster, plan, taken, masking.masked_among)
    return MaskedSums(run, roster, given, masking.stage(taken), ctx.residuals)


async def weigh(ctx: Context, offer: Offer | None) -> None:
    """Measures an update, since its join says whether the gate lets it out. Call `entry` right after."""
    if offer is not None and ctx.run.secure is not None and not offer.is_withheld:
        await ctx.gate.weigh(offer.x_N, ctx.run.grid)


def entry(ctx: Context, ballot: wire.Ballot, offer: Offer | None) -> tuple[bool, bytes]:
    """For this peer's join: whether it gives an update, and the key of its masks."""
    if offer is None or ctx.run.secure is None:
        return offer is not None, b""
    gives = not (offer.is_spent or _withholds(ctx, offer)) and ctx.masks.may_give(ctx.run, ctx.round)
    return gives, ctx.masks.mask_key(ballot) if gives else b""


def _withholds(ctx: Context, offer: Offer) -> bool:
    """Whether the gate keeps an update back from any secure sum. Asked before the join, so that no sum waits for it."""
    if not offer.is_withheld:
        denied = ctx.gate.keep(
            round_number=ctx.round,
            update_N=offer.x_N,
            grid=ctx.run.grid,
            max_rms=ctx.run.charter.reduce.max_rms,
            receipt=offer.receipt,
        )
        if denied is not None:
            offer.is_withheld = True
            ctx.sink(events.UpdateDenied(round=ctx.round, code=denied.code, reason=denied.reason, policy=denied.policy))
    return offer.is_withheld


class Masking:
    """How this peer enters the secure sums of one roster."""

    def __init__(self, ctx: Context, roster: Roster, plan: ReducePlan) -> None:
        """Raises ProtocolError if this peer does not know the ranges of secure sums."""
        self.ctx = ctx
        self._roster = roster
        self._plan = plan
        self._seat = roster.index[ctx.me]
        self._secrets = ctx.masks.take(roster.ballot)
        self._ranges_K = _ranges(ctx)
        self.circles: Circles = circles_of(ctx.run, roster, plan, self._ranges_K)

    def takes(self, offer: Offer) -> bool:
        """Whether this peer's update goes into a secure sum. If its region is too small for one, an event says so and
        the update is kept."""
        if not self._roster.seats[self._seat].contributes or offer.is_spent or self._secrets is None:
            return False
        if self._seat not in self.circles.givers:
            reason = f"fewer than {SECURE_MEMBERS} members near this peer take part: no sum would hide its update"
            denied = self.ctx.gate.withhold(Reason.NOT_MASKED, reason, round_number=self._roster.round)
            self.ctx.sink(
                events.UpdateDenied(
                    round=self._roster.round, code=denied.code, reason=denied.reason, policy=denied.policy
                )
            )
            return False
        return True

    @property
    def masked_among(self) -> int:
        return members_in(self._roster, self.circles.summed_by(self._plan.neighbours(self._seat)))

    def stage(self, offer: Offer | None) -> Stage:
        """The driver of this attempt's secure sums; `offer` is this peer's input to them."""
        ctx = self.ctx

        async def spend() -> None:
            assert offer is not None, "who gives nothing reveals nothing"
            offer.is_spent = True
            await ctx.masks.spend(ctx.round)

        return Stage(
            run=ctx.run,
            roster=self._roster,
            plan=self._plan,
            seat=self._seat,
            circles=self.circles,
            ranges_K=self._ranges_K,
            secrets=None if offer is None else self._secrets,
            seal=ctx.seal,
            spend=spend,
            sink=ctx.sink,
        )


def current_ranges(ctx: Context) -> bytes:
    """The encoded ranges of secure sums in the open round. A value that leaves the base unchanged repeats them."""
    return b"" if ctx.run.secure is None else pack_ranges(_ranges(ctx))


def check_counted(ctx: Context, run: Run, roster: Roster, contributors: Sequence[bytes]) -> None:
    """Refuses contributors that are not exactly the givers of a roster's secure sums, under the rules of `run`.

    Raises:
        ProtocolError: other peers were counted.
    """
    if run.secure is None:
        return
    plan = ReducePlan(roster, run.grid.chunks, run.charter.reduce.levels, run.least_members)
    givers = circles_of(run, roster, plan, _ranges(ctx)).givers
    if set(contributors) != {roster.bitmap(givers)}:
        raise ProtocolError("chunks that are not the sums of all that gave to a secure sum")


def check_sums(ctx: Context, run: Run, value: Value, roster: Roster) -> None:
    """Raises ProtocolError for a value whose contributors or ranges of secure sums are not those that follow."""
    check_counted(ctx, run, roster, value.contributors)
    if value.is_rejected and value.ranges != current_ranges(ctx):
        raise ProtocolError("a rejected round that changes the ranges of secure sums")


def _ranges(ctx: Context) -> Vector:
    ranges_K = ctx.masks.ranges(ctx.run, ctx.round)
    if ranges_K is None:
        raise ProtocolError("this peer does not know the ranges that follow from the last round")
    return ranges_K


def crossed(run: Run, decided: Decided) -> Literal["", "members", "few", "single", "masked"]:
    """How this round's sums came over borders between regions."""
    roster = decided.roster
    if len({seat.region for seat in roster.seats}) == 1:
        return ""
    if run.secure is not None and run.secure.across_regions:
        return "masked"
    sums = [roster.members_by_region(roster.contributors(bitmap)) for bitmap in set(decided.value.contributors)]
    least = min((count for members in sums for count in members.values()), default=CROSSING_MEMBERS)
    return "members" if least >= CROSSING_MEMBERS else "few" if least > 1 else "single"
