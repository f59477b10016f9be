"""Sets up each attempt's all-reduce (`swarm.reduce`) for this peer, and keeps what outlives a single one.

Whatever depends on the kind of sum is left to the summing scheme of the rules in force (`swarm.round.schemes`). An
*offer* is this peer's update plus its residual, and a *join* is its signed request to enter a roster.
"""

from collections.abc import Sequence
from functools import partial

from swarm.chain.lengths import MeanLimits
from swarm.chain.records import Value
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.transport import Buffer
from swarm.reduce.delivery import AuxiliaryResidual
from swarm.reduce.judge import Judge
from swarm.reduce.kept_inputs import KeptInputs
from swarm.reduce.plan import ReducePlan
from swarm.reduce.recomputation import Recomputation
from swarm.reduce.reduction import PlainSums, Reduction
from swarm.reduce.results_writer import ResultsWriter
from swarm.reduce.secure.peer_state import SecurePeerState
from swarm.round.local_peer import LocalPeer
from swarm.round.outcome import Offer
from swarm.round.replica import Replica
from swarm.round.schemes.factory import summing_scheme
from swarm.round.schemes.failed_sums import FailedSums
from swarm.round.schemes.scheme import UNKNOWN_RANGES, SummingScheme
from swarm.round.schemes.summing_peer import SpotChecker, SummingPeer
from swarm.round.timing.deadlines import AdaptiveDeadlines, Phase
from swarm.vector.threads import on_loop

_SLOW_ROUNDS = 3
"""For how many rounds a link counts as slow after it has delayed one. `swarm.net.tcp.rates` remembers as many."""
_SLOW_LINK_DIVISOR = 10
"""A slow link claims the rate of the charter's slowest link divided by this."""


class Aggregator:
    """This peer's side of the all-reduce, together with what it remembers from one round to the next."""

    def __init__(self, peer: LocalPeer, replica: Replica, deadlines: AdaptiveDeadlines) -> None:
        """Read from disk the last round in which this peer has spent an update in a secure sum.

        Raises:
            StateError: That round cannot be read.
        """
        self._peer = peer
        self._replica = replica
        self._deadlines = deadlines
        self.reduction: Reduction | None = None
        """The reduction of the latest attempt that had a roster. It serves other peers until the next one begins."""
        self.results_writer: ResultsWriter | None = None
        """Writes that reduction's results to the disk, until the round ends."""
        self.masks = SecurePeerState(replica.store, replica.archive)
        """This peer's secrets for secure sums."""
        self.spot_checks: SpotChecker | None = None
        self.slow_round: int | None = None
        """The last round in which this peer's link delayed the others."""
        self.forget_updates()

    def attach_spot_checks(self, spot_checks: SpotChecker) -> None:
        """Let a spot checker keep parts of updates, and state its verdicts in this peer's joins."""
        self.spot_checks = spot_checks

    def note_slow_link(self, round_number: int) -> None:
        """Note that this peer's link has delayed a round."""
        self.slow_round = round_number

    @property
    def up_bps(self) -> int:
        """The upload rate to state in a join.

        The meter takes a while to notice that a link has become slow. In the meantime the join states a very low rate,
        so that this peer owns no chunks.
        """
        if self.slow_round is not None and 0 <= self._replica.round - self.slow_round <= _SLOW_ROUNDS:
            return self._replica.run.charter.deadlines.slowest_bps // _SLOW_LINK_DIVISOR
        up_bps, _ = self._peer.link.rates_bps
        return up_bps

    def forget_updates(self) -> None:
        """Forget what this peer, as an owner, has kept of others' updates, because their rounds were rolled back."""
        self.auxiliary_residual = AuxiliaryResidual(self._replica.run.fragments, self._replica.residuals)
        """The error feedback of an auxiliary peer."""
        self.judge = Judge(partial(on_loop, self._peer.note), self._peer.me)
        """Remembers whose updates have contradicted all the others."""
        self._failed_sums = FailedSums(self._replica)

    def serve_reduction(self, reduction: Reduction) -> None:
        """Make a new reduction the one that serves other peers. Call `end_reduction` first."""
        self.reduction = reduction
        store = self._replica.store
        if not store.deferred.is_active:
            staged = store.stage_results(reduction.roster.round)
            self.results_writer = ResultsWriter(staged, reduction.results, self._replica.run.grid.chunks)

    def _end_writing(self) -> None:
        if self.results_writer is not None:
            self.results_writer.close()
        self.results_writer = None

    def end_reduction(self) -> None:
        """End the last reduction: let the deadlines learn from it, stop serving other peers, and free its memory."""
        self._end_writing()
        if self.reduction is None:
            return
        sample_s = self.reduction.arrivals.deadline_sample_s
        if sample_s is not None:
            self._deadlines.observe(Phase.REDUCE, sample_s)
        self.reduction.close()
        self.reduction = None

    def end_attempt(self) -> None:
        """Tell the latest sums that their attempt has ended for this peer."""
        if self.reduction is not None:
            self.reduction.sums.end_attempt()

    def release_update(self) -> None:
        """Stop reading this peer's update, because the trainer is about to write a new one into the same memory.

        The lanes of a failed attempt stay open. Its secure sum could otherwise still take chunks of the new update,
        under the masks of the old one.
        """
        if self.reduction is not None:
            self.reduction.commit()

    def end_round(self) -> None:
        """End the last reduction, unless its attempt was committed.

        A committed one stays open for slower peers, and so that the deadlines can learn from their late parts.
        """
        self._scheme.learn_from_record(self._summing_peer)
        self._end_writing()
        if self.reduction is None:
            return
        roster = self.reduction.roster
        decided = self._replica.archive.committed(roster.round)
        if decided is not None and decided.roster.digest == roster.digest:
            self.reduction.commit()
        else:
            self.end_reduction()

    # --- the summing scheme, whose interface describes these methods -------------------------------------------------

    @property
    def _scheme(self) -> SummingScheme:
        return summing_scheme(self._replica.run)

    @property
    def _summing_peer(self) -> SummingPeer:
        return SummingPeer(
            self._peer, self._replica, self.masks, self.judge, self.spot_checks, self._failed_sums, self.reduction
        )

    async def measure_update(self, offer: Offer | None) -> None:
        if offer is not None:
            await self._scheme.measure_update(self._summing_peer, offer)

    def announce_update(self, ballot: wire.Ballot, offer: Offer | None) -> tuple[bool, bytes]:
        if offer is None:
            return False, b""
        return self._scheme.announce_update(self._summing_peer, ballot, offer)

    def member_to_leave_out(self) -> str:
        return self._scheme.member_to_leave_out(self._summing_peer)

    def make_plan(self, run: Run, roster: Roster) -> ReducePlan:
        return summing_scheme(run).make_plan(roster, self._replica.voter_set)

    async def create_sums(
        self, roster: Roster, plan: ReducePlan, offer: Offer | None, limits: MeanLimits | None, kept: KeptInputs | None
    ) -> PlainSums:
        return await self._scheme.create_sums(self._summing_peer, roster, plan, offer, limits, kept)

    def create_recomputation(self, roster: Roster) -> Recomputation:
        return self._scheme.create_recomputation(roster, self._scheme.ranges(self._summing_peer, roster.round))

    async def check_length(
        self, value: Value, results: Sequence[Buffer], ballot: wire.Ballot, offer: Offer | None
    ) -> None:
        if not value.keeps_base and offer is not None:
            await self._scheme.check_length(self._summing_peer, value, results, ballot, offer)

    def next_ranges(self, run: Run, from_mean: bytes, contributors: Sequence[bytes]) -> bytes:
        return summing_scheme(run).next_ranges(self._summing_peer, from_mean, contributors)

    def check_counted(self, run: Run, roster: Roster, contributors: Sequence[bytes]) -> None:
        summing_scheme(run).check_counted(self._summing_peer, roster, contributors)

    def current_ranges(self) -> bytes:
        """Return the encoded clipping ranges of the open round's secure sums, which a value without results repeats."""
        ranges = self._scheme.ranges(self._summing_peer, self._replica.round)
        if ranges is None:
            raise ProtocolError(UNKNOWN_RANGES)
        return ranges

    def check_sums(self, run: Run, value: Value, roster: Roster) -> None:
        """Check what a value states about its sums.

        Raises:
            ProtocolError: Its contributors or its clipping ranges are not those that follow from the roster and head.
        """
        if not value.is_empty:
            self.check_counted(run, roster, value.contributors)
        if value.keeps_base and value.ranges != self.current_ranges():
            raise ProtocolError("a round that keeps the base, and changes the ranges of secure sums")
