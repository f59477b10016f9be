"""Gives a summing scheme access to this peer, and asks the data-policy gate, which must permit every update first.

An *offer* is this peer's update plus its residual.
"""

from dataclasses import dataclass
from typing import Protocol

from swarm import events
from swarm.chain.roster import Roster
from swarm.identity.peer_id import PeerId
from swarm.reduce.attempt import denial_event
from swarm.reduce.delivery import Contribution
from swarm.reduce.judge import Judge
from swarm.reduce.open_sums import KeepPart
from swarm.reduce.plan import ReducePlan
from swarm.reduce.reduction import Reduction
from swarm.reduce.secure.peer_state import SecurePeerState
from swarm.round.local_peer import LocalPeer
from swarm.round.outcome import Offer
from swarm.round.replica import Replica
from swarm.round.schemes.failed_sums import FailedSums
from swarm.sovereignty.permit import Denied, basis_of
from swarm.sovereignty.reasons import Reason


class SpotChecker(Protocol):
    """What the rounds need from a server that runs spot checks (`swarm.node.spot_checks`)."""

    def verdicts(self) -> bytes | None:
        """Return the packed verdicts for this peer's next join."""
        ...

    def keeper(self, roster: Roster, plan: ReducePlan) -> KeepPart | None:
        """Return a callback that keeps parts of the updates under this roster for checking, or None to keep none."""
        ...


@dataclass(frozen=True)
class SummingPeer:
    """This peer at one moment, with what it remembers of earlier sums."""

    local: LocalPeer
    replica: Replica
    masks: SecurePeerState
    judge: Judge
    spot_checks: SpotChecker | None
    failed_sums: FailedSums
    reduction: Reduction | None
    """The reduction of the latest attempt that had a roster."""

    async def ask_gate(
        self, roster: Roster, plan: ReducePlan, offer: Offer | None, *, masked_among: int = 0
    ) -> Contribution | None:
        """Ask the gate whether the offer may go to this roster's owners. Return it with its permit, or None.

        Args:
            masked_among: The number of members whose masks hide the update, or 0 if its owners can read it.
        """
        if offer is None:
            return None

        recipients = self._possible_recipients(roster, plan)

        # Use the known RMS only once. Later attempts measure again, because an owner may have refused the update.
        known_rms = offer.rms
        offer.rms = None
        await self.local.gate.measure_update(offer.x_N, self.replica.run.grid, known_rms)
        permit = self.local.gate.check_update(
            round_number=roster.round,
            update_N=offer.x_N,
            grid=self.replica.run.grid,
            max_rms=self.replica.run.charter.reduce.max_rms,
            recipients=recipients,
            regions={region.name for region in self.replica.run.charter.regions},
            basis=basis_of(self.replica.head.state_digest, roster.ballot.term, roster.ballot.attempt),
            receipt=offer.receipt,
            masked_among=masked_among,
        )
        if isinstance(permit, Denied):
            offer.is_withheld = True
            # The trainer replaces a diverged update. A secure sum must continue without this peer instead, because it
            # fails whenever an announced update does not come.
            has_bad_values = permit.code in (Reason.NORM_BOUND, Reason.OUT_OF_RANGE)
            offer.has_diverged = has_bad_values and masked_among == 0
            self.local.sink(denial_event(roster.round, permit))
            return None

        offer.ballots.add(roster.ballot)
        return Contribution(offer.x_N, permit)

    def _possible_recipients(self, roster: Roster, plan: ReducePlan) -> dict[PeerId, str]:
        """Return the other peers of this peer's group with their regions. Any of them may come to own a chunk."""
        neighbours = plan.neighbours(roster.index[self.local.me])
        if neighbours not in plan.summing_groups and roster.ballot.attempt == 1:
            text = "no peer of this region can be dialled, so none can sum its updates: open the port of one of them"
            self.local.sink(events.Note(text=text, is_warning=True))
        entries = (roster.participants[index] for index in neighbours)
        return {entry.peer: entry.region for entry in entries if entry.peer != self.local.me}

    def is_withheld(self, offer: Offer) -> bool:
        """Return whether the gate keeps an update out of secure sums. Asking before the join saves a failed sum."""
        if not offer.is_withheld:
            denied = self.local.gate.precheck_update(
                round_number=self.replica.round,
                update_N=offer.x_N,
                grid=self.replica.run.grid,
                max_rms=self.replica.run.charter.reduce.max_rms,
                receipt=offer.receipt,
            )
            if denied is not None:
                offer.is_withheld = True
                self.local.sink(denial_event(self.replica.round, denied))
        return offer.is_withheld
