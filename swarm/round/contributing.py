"""Asks the gate for this peer's update under a roster. A denial withholds the update."""

from swarm import events
from swarm.chain.roster import Roster
from swarm.reduce.delivery import Contribution
from swarm.reduce.plan import ReducePlan
from swarm.round.context import Context
from swarm.round.outcome import Offer
from swarm.sovereignty.permit import Denied, basis_of
from swarm.sovereignty.reasons import Reason


async def contribution(
    ctx: Context, roster: Roster, plan: ReducePlan, offer: Offer | None, masked_among: int = 0
) -> Contribution | None:
    """This peer's input to a reduction. `masked_among` is the number of members that hide it; 0 if owners read it."""
    if offer is None:
        return None
    # Every peer that may own a chunk of this peer's group, as first owner or as heir.
    near = plan.neighbours(roster.index[ctx.me])
    if ctx.run.charter.is_clocked and near not in plan.summing_groups and roster.ballot.attempt == 1:
        text = "no peer of this region can be dialled, so none can sum its updates: open the port of one of them"
        ctx.sink(events.Note(text=text, is_warning=True))
    recipients = {roster.peers[seat]: roster.seats[seat].region for seat in near if roster.peers[seat] != ctx.me}
    await ctx.gate.weigh(offer.x_N, ctx.run.grid)
    judged = ctx.gate.check_update(
        round_number=roster.round,
        update_N=offer.x_N,
        grid=ctx.run.grid,
        max_rms=ctx.run.charter.reduce.max_rms,
        recipients=recipients,
        regions={seat.region for seat in roster.seats},
        basis=basis_of(ctx.head.state_digest, roster.ballot.term, roster.ballot.attempt),
        receipt=offer.receipt,
        masked_among=masked_among,
    )
    if isinstance(judged, Denied):
        offer.is_withheld = True
        # A secure sum fails for each announced update that does not come, so it must go on without this peer.
        offer.has_diverged = not masked_among and judged.code in (Reason.NORM_BOUND, Reason.OUT_OF_RANGE)
        ctx.sink(events.UpdateDenied(round=roster.round, code=judged.code, reason=judged.reason, policy=judged.policy))
        return None
    offer.ballots.add(roster.ballot)
    return Contribution(offer.x_N, judged)
