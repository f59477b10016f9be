"""Decides whether this peer's update enters the secure sums of a roster, and hands its secrets to their driver.

In a secure sum (`swarm.reduce.secure`), masks hide each update. Those that are shared within a *masking group* cancel
in that group's sum, and at the end each peer reveals its own *self-mask*. From then on its update is *spent*: it must
not enter a second sum. An *offer* is this peer's update plus its residual.

Shape letter: K blocks of the model, each of which is clipped to a range of its own.
"""

from swarm import events
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.rules import SECURE_MEMBERS
from swarm.reduce.attempt import denial_event
from swarm.reduce.plan import ReducePlan
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.masking_groups import describe_members_abroad
from swarm.reduce.secure.peer_state import SecurePeerState
from swarm.reduce.secure.protocol import MaskingProtocol
from swarm.round.local_peer import LocalPeer
from swarm.round.outcome import Offer
from swarm.sovereignty.reasons import Reason
from swarm.vector.grid import Vector


class Masking:
    """This peer's place in the secure sums of one roster: its secrets and its masking group."""

    def __init__(
        self,
        peer: LocalPeer,
        run: Run,
        protocol: MaskingProtocol,
        masks: SecurePeerState,
        roster: Roster,
        plan: ReducePlan,
        ranges_K: Vector,
    ) -> None:
        self._peer = peer
        self._run = run
        self._protocol = protocol
        self._masks = masks
        self._roster = roster
        self._plan = plan
        self._index = roster.index[peer.me]
        self._secrets = masks.take(roster.ballot)
        self._ranges_K = ranges_K
        self.masking_groups = protocol.form_groups(run, roster, plan, ranges_K)
        self._left_out = self.masking_groups.left_out

    def report_left_out(self) -> None:
        """Tell the user if the sums leave out a member that has joined."""
        if any(entry.member == self._left_out for entry in self._roster.participants):
            text = (
                f"round {self._roster.round} leaves out {self._left_out}: after failed secure sums, members are left "
                "out in turn, which accuses none of them"
            )
            self._peer.sink(events.Note(text=text, is_warning=True))

    def admits(self, offer: Offer) -> bool:
        """Return whether the offer enters a secure sum. If its region is too small for one, report that."""
        # A spent update must never enter a second sum, because comparing the two sums could expose it.
        if not self._roster.participants[self._index].contributes or offer.is_spent or self._secrets is None:
            return False
        if self._roster.participants[self._index].member == self._left_out:
            return False
        if self._index not in self.masking_groups.contributors:
            reason = f"fewer than {SECURE_MEMBERS} members near this peer take part: no sum would hide its update"
            reason += describe_members_abroad(self._roster, self._plan.neighbours(self._index))
            denied = self._peer.gate.withhold(Reason.NOT_MASKED, reason, round_number=self._roster.round)
            self._peer.sink(denial_event(self._roster.round, denied))
            return False
        return True

    def make_driver(self, offer: Offer | None) -> SecureSumDriver:
        """Return the driver of this attempt's secure sums, with `offer` as this peer's input."""

        async def spend() -> None:
            """Mark the update as spent, in memory and on disk, before its self-mask is revealed."""
            assert offer is not None, "a peer that contributes nothing reveals nothing"
            offer.is_spent = True
            await self._masks.spend(self._roster.round)

        return self._protocol.driver(
            run=self._run,
            roster=self._roster,
            plan=self._plan,
            index=self._index,
            masking_groups=self.masking_groups,
            ranges_K=self._ranges_K,
            secrets=None if offer is None else self._secrets,
            seal=self._peer.seal,
            spend=spend,
            sink=self._peer.sink,
        )
