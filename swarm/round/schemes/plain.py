"""The summing scheme of plain means, in which owners read the updates, and may guard a mean against outliers."""

from swarm.chain.committee import refused_owners, unproven_volunteers
from swarm.chain.lengths import Lengths, MeanLimits
from swarm.chain.roster import Roster
from swarm.chain.voter_set import VoterSet
from swarm.identity.key import Identity
from swarm.reduce.delivery import Delivery
from swarm.reduce.inspector import Inspector
from swarm.reduce.kept_inputs import KeptInputs
from swarm.reduce.open_sums import GuardedOpenSums, OpenSums
from swarm.reduce.plan import ReducePlan
from swarm.reduce.recomputation import Recomputation
from swarm.reduce.reduction import PlainSums
from swarm.reduce.shares import OwnerLimits
from swarm.round.checking.suspects import Suspects
from swarm.round.outcome import Offer
from swarm.round.schemes.scheme import SummingScheme
from swarm.round.schemes.summing_peer import SummingPeer


class PlainMeans(SummingScheme):
    """Means of quantised updates. `SummingScheme` describes the methods."""

    _delivery_type: type[Delivery] = Delivery
    _inspector_type: type[Inspector] = Inspector

    def _owner_limits(self, roster: Roster, voter_set: VoterSet) -> OwnerLimits | None:
        service = voter_set.origin.service  # for each peer, the rounds in which it has helped
        return OwnerLimits.for_run(self.run, unproven_volunteers(roster, service), refused_owners(roster, service))

    async def create_sums(
        self,
        peer: SummingPeer,
        roster: Roster,
        plan: ReducePlan,
        offer: Offer | None,
        limits: MeanLimits | None,
        kept: KeptInputs | None,
    ) -> PlainSums:
        run = self.run
        contribution = await peer.ask_gate(roster, plan, offer)
        keep_part = None if peer.spot_checks is None else peer.spot_checks.keeper(roster, plan)
        if run.is_guarded:
            open_sums = GuardedOpenSums(run, roster, peer.judge, limits, keep_part, kept)
        else:
            open_sums = OpenSums(run, roster, kept)
        return PlainSums(self._delivery_type(run, contribution, peer.replica.residuals), open_sums)

    def create_inspector(
        self, roster: Roster, plan: ReducePlan, lengths: Lengths, identity: Identity, suspects: Suspects
    ) -> Inspector:
        limits = MeanLimits(self.run, roster, lengths)
        return self._inspector_type(self.run, roster, plan, limits, identity, suspects.refuse)

    def create_recomputation(self, roster: Roster, ranges: bytes | None) -> Recomputation:
        return Recomputation(self.run, roster)
