"""Defines `SummingScheme`, the interface between a round and the way in which its updates are added up.

A scheme has no state of its own. For each attempt, it creates the objects that encode and combine updates and keep
their residuals, that check the means, and that recompute them. Its other methods say what a *join*, a peer's signed
request to enter a roster, and a *value*, a round's proposed outcome, must state about the sums. An *offer* is this
peer's update plus its residual.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence, Set

from swarm.chain.committee import refused_owners
from swarm.chain.lengths import Lengths, MeanLimits
from swarm.chain.records import Value
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.chain.voter_set import VoterSet
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import Buffer
from swarm.reduce.input_lists import VerifiedList, check_sums_of_regions, verify_list
from swarm.reduce.inspector import Inspector
from swarm.reduce.kept_inputs import KeptInputs
from swarm.reduce.link_claims import LinkClaimLimits
from swarm.reduce.plan import ReducePlan
from swarm.reduce.recomputation import Recomputation
from swarm.reduce.reduction import PlainSums
from swarm.reduce.shares import OwnerLimits
from swarm.round.checking.suspects import Suspects
from swarm.round.checking.undelivered import find_undelivered
from swarm.round.outcome import Offer
from swarm.round.schemes.summing_peer import SummingPeer

UNKNOWN_RANGES = "this peer does not know the ranges that follow from the last round"


class SummingScheme(ABC):
    """How the rounds under one set of rules add up their updates. The defaults are those of sums without masks."""

    min_members = 1
    """How many members must bring an update to a roster."""

    def __init__(self, run: Run) -> None:
        self.run = run

    # --- joins --------------------------------------------------------------------------------------------------------

    async def measure_update(self, peer: SummingPeer, offer: Offer) -> None:
        """Do the slow work that `announce_update` needs, which must be called next."""
        return

    def announce_update(self, peer: SummingPeer, ballot: wire.Ballot, offer: Offer) -> tuple[bool, bytes]:
        """Return whether this peer's join announces its update, and the public key for its masks if it needs one."""
        return True, b""

    def member_to_leave_out(self, peer: SummingPeer) -> str:
        """Return the member that this peer's next join asks the sums to do without, which is usually none."""
        return ""

    def learn_from_record(self, peer: SummingPeer) -> None:
        """Note the outcome of the last round, for `member_to_leave_out`."""
        return

    def receive_statements(
        self, suspects: Suspects, statements: tuple[wire.Sealed, ...], sender: PeerId, known: Set[PeerId]
    ) -> None:
        """Act on the owners' statements in another peer's join. Raises ProtocolError if one is forged."""
        suspects.receive_proofs(statements, known)

    # --- the all-reduce -----------------------------------------------------------------------------------------------

    def leaves(self, roster: Roster) -> tuple[frozenset[int], ...]:
        """Return the groups of peers that must sum among themselves first, or none if the plan may choose them."""
        return ()

    def make_plan(self, roster: Roster, voter_set: VoterSet) -> ReducePlan:
        """Return the plan that assigns a roster's chunks to their owners."""
        run = self.run
        return ReducePlan(
            roster,
            run.grid.chunks,
            run.charter.reduce.levels,
            run.min_members,
            self._owner_limits(roster, voter_set),
            run.charter.deadlines.fastest_bps,
            LinkClaimLimits.for_run(run),
            self._avoided_owners(roster, voter_set),
            self.leaves(roster),
        )

    @abstractmethod
    def _owner_limits(self, roster: Roster, voter_set: VoterSet) -> OwnerLimits | None: ...

    def _avoided_owners(self, roster: Roster, voter_set: VoterSet) -> frozenset[PeerId]:
        """Return the last choice of owners. A round must be able to end without one that does not show its inputs."""
        return voter_set.rule.avoided_owners(roster, refused_owners(roster, voter_set.origin.service))

    @abstractmethod
    async def create_sums(
        self,
        peer: SummingPeer,
        roster: Roster,
        plan: ReducePlan,
        offer: Offer | None,
        limits: MeanLimits | None,
        kept: KeptInputs | None,
    ) -> PlainSums:
        """Set up the sums of a roster, which include this peer's offer if the gate permits that.

        Raises:
            ProtocolError: This roster cannot have sums of this kind.
        """

    @abstractmethod
    def create_inspector(
        self, roster: Roster, plan: ReducePlan, lengths: Lengths, identity: Identity, suspects: Suspects
    ) -> Inspector | None:
        """Return what signs and checks a roster's means, if anything does. `lengths` is from the last record."""

    def find_undelivered(self, roster: Roster, results: Sequence[wire.ChunkResult]) -> frozenset[PeerId]:
        """Return the peers whose missing updates have emptied the results that this peer has received."""
        return find_undelivered(roster, results, awaited=self.run.grid.chunks - len(results))

    # --- recomputation ------------------------------------------------------------------------------------------------

    def verify_list(self, data: bytes, roster: Roster, chunk: int, owner: int) -> VerifiedList:
        """Decode an owner's list of inputs for a chunk. Raises ProtocolError if no honest owner makes such a list."""
        return verify_list(data, self.run, roster, chunk, owner, check_sums_of_regions)

    @abstractmethod
    def create_recomputation(self, roster: Roster, ranges: bytes | None) -> Recomputation:
        """Return what recomputes a roster's means. Raises ProtocolError if the round's `ranges` are malformed."""

    # --- values -------------------------------------------------------------------------------------------------------

    def abandons_undecided_value(self, attempt: int) -> bool:
        """Return whether a leader makes a new value, if an earlier one cannot have been decided."""
        return True  # A value's means can be verified only in its own attempt, so a voter could report a forgery.

    def ranges(self, peer: SummingPeer, round_number: int) -> bytes | None:
        """Return the encoded ranges to which a round clips its updates, or None if this peer does not know them."""
        return b""

    def next_ranges(self, peer: SummingPeer, from_mean: bytes, contributors: Sequence[bytes]) -> bytes:
        """Return the encoded ranges that a value must state, given those that follow from its mean."""
        return from_mean

    def check_counted(self, peer: SummingPeer, roster: Roster, contributors: Sequence[bytes]) -> None:
        """Raise ProtocolError if a chunk counts a set of peers whose sum must not have been opened."""
        return

    async def check_length(
        self, peer: SummingPeer, value: Value, results: Sequence[Buffer], ballot: wire.Ballot, offer: Offer
    ) -> None:
        """Raise AttemptError if a value's mean is too long, in a way that no inspector could have noticed."""
        return
