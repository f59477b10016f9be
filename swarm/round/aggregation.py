"""Sets up each attempt's all-reduce (`swarm.reduce`) for this peer, and keeps what outlives a single one.

The charter names the kind of sum: a plain mean, a mean with guards against outliers, or a secure sum of masked updates
(`masking.py`). This file is also where an update meets the data-policy gate, which must permit it before the all-reduce
may send any of it.

An *offer* is this peer's update plus its residual, and a *join* is its signed request to enter a roster. A secure sum
waits for every update that a join announces. Once this peer has helped to unmask such a sum, its offer is *spent*, and
must not enter a second one.

Shape letters: N elements of the model, K blocks of it, each of which a secure sum clips to a range of its own.
"""

from collections.abc import Sequence
from functools import partial
from typing import Protocol

from swarm import events
from swarm.chain.avoided_owners import avoided_owners
from swarm.chain.committee import refused_owners, unproven_volunteers
from swarm.chain.lengths import MeanLimits
from swarm.chain.records import Value
from swarm.chain.roster import Roster, read_roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.transport import Buffer
from swarm.reduce.attempt import denial_event
from swarm.reduce.delivery import AuxiliaryResidual, Contribution, Delivery
from swarm.reduce.grouping import count_members, divide_roster
from swarm.reduce.judge import Judge
from swarm.reduce.kept_inputs import KeptInputs
from swarm.reduce.link_claims import LinkClaimLimits
from swarm.reduce.open_sums import GuardedOpenSums, KeepPart, OpenSums
from swarm.reduce.plan import ReducePlan
from swarm.reduce.reduction import PlainSums, Reduction
from swarm.reduce.secure.masking_groups import form_masking_groups
from swarm.reduce.secure.peer_state import SecurePeerState
from swarm.reduce.secure.sums import MaskedSums
from swarm.reduce.shares import OwnerLimits
from swarm.round.deadlines import AdaptiveDeadlines, Phase
from swarm.round.leave_one_out import LeaveOneOut
from swarm.round.length_bound import check_mean_length
from swarm.round.local_peer import LocalPeer
from swarm.round.masking import Masking
from swarm.round.outcome import Offer
from swarm.round.replica import Replica
from swarm.sovereignty.permit import Denied, basis_of
from swarm.sovereignty.reasons import Reason
from swarm.vector.grid import Vector
from swarm.vector.secure_codes import pack_ranges, unpack_ranges
from swarm.vector.threads import on_loop

_SLOW_ROUNDS = 3
"""For how many rounds a link counts as slow after it has delayed one. `swarm.net.tcp.rates` remembers as many."""
_SLOW_LINK_DIVISOR = 10
"""A slow link claims the rate of the charter's slowest link divided by this."""


class SpotChecker(Protocol):
    """What the rounds need from a server that runs spot checks (`swarm.node.spot_checks`)."""

    def verdicts(self) -> bytes | None:
        """Return the packed verdicts for this peer's next join."""
        ...

    def keeper(self, roster: Roster, plan: ReducePlan) -> KeepPart | None:
        """Return a callback that keeps parts of the updates under this roster for checking, or None to keep none."""
        ...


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
        self._leave_one_out = LeaveOneOut()
        self._noted_failure: bytes | None = None
        """The digest of the last roster whose failure `_leave_one_out` has learnt of."""
        self._noted_round = self._replica.head.round
        """The last round whose record it has learnt from."""

    def serve_reduction(self, reduction: Reduction) -> None:
        """Make a new reduction the one that serves other peers. Call `end_reduction` first."""
        self.reduction = reduction

    def end_reduction(self) -> None:
        """End the last reduction: let the deadlines learn from it, stop serving other peers, and free its memory."""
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
        self._learn_from_record()
        if self.reduction is None:
            return
        roster = self.reduction.roster
        decided = self._replica.archive.committed(roster.round)
        if decided is not None and decided.roster.digest == roster.digest:
            self.reduction.commit()
        else:
            self.end_reduction()

    def make_plan(self, run: Run, roster: Roster) -> ReducePlan:
        """Return the plan that assigns a roster's chunks to their owners."""
        # Secure sums get no owner limits, because their groups must not shrink to fit the owners' links.
        owner_limits = None
        if run.secure is None:
            service = self._replica.voter_set.origin.service  # for each peer, the rounds in which it has helped
            unproven = unproven_volunteers(roster, service)
            owner_limits = OwnerLimits.for_run(run, unproven, refused_owners(roster, service))

        avoided = avoided_owners(roster, self._replica.voter_set) if run.verifies_means else frozenset[PeerId]()
        leaves: tuple[frozenset[int], ...] = ()
        if run.masks_in_groups:
            grouping = divide_roster(run, roster)
            leaves = grouping.leaves
            avoided |= {entry.peer for entry in roster.participants if entry.member == grouping.left_out}
        levels = run.charter.reduce.levels
        fastest_bps = run.charter.deadlines.fastest_bps
        claim_limits = LinkClaimLimits.for_run(run)
        return ReducePlan(
            roster, run.grid.chunks, levels, run.min_members, owner_limits, fastest_bps, claim_limits, avoided, leaves
        )

    async def create_sums(
        self, roster: Roster, plan: ReducePlan, offer: Offer | None, limits: MeanLimits | None, kept: KeptInputs | None
    ) -> PlainSums:
        """Set up the sums of a roster, which include this peer's offer if the gate permits that.

        Raises:
            ProtocolError: The charter demands secure sums, and this roster cannot have any.
        """
        run = self._replica.run
        if run.secure is None:
            return await self._create_plain_sums(run, roster, plan, offer, limits, kept)
        return await self._create_masked_sums(run, roster, plan, offer, kept)

    async def _create_plain_sums(
        self,
        run: Run,
        roster: Roster,
        plan: ReducePlan,
        offer: Offer | None,
        limits: MeanLimits | None,
        kept: KeptInputs | None,
    ) -> PlainSums:
        contribution = await self._ask_gate(roster, plan, offer)
        keep_part = None if self.spot_checks is None else self.spot_checks.keeper(roster, plan)
        if run.is_guarded:
            open_sums = GuardedOpenSums(run, roster, self.judge, limits, keep_part, kept)
        else:
            open_sums = OpenSums(run, roster, kept)
        return PlainSums(Delivery(run, contribution, self._replica.residuals), open_sums)

    async def _create_masked_sums(
        self, run: Run, roster: Roster, plan: ReducePlan, offer: Offer | None, kept: KeptInputs | None
    ) -> MaskedSums:
        masking = Masking(self._peer, run, self.masks, roster, plan, self._ranges())
        masking.report_left_out()
        masked_offer = offer if offer is not None and masking.admits(offer) else None
        masking_group = masking.masking_groups.summed_by(plan.neighbours(roster.index[self._peer.me]))
        contribution = await self._ask_gate(
            roster, plan, masked_offer, masked_among=count_members(roster, masking_group)
        )
        return MaskedSums(run, roster, contribution, masking.make_driver(masked_offer), self._replica.residuals, kept)

    async def _ask_gate(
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
        await self._peer.gate.measure_update(offer.x_N, self._replica.run.grid, known_rms)
        permit = self._peer.gate.check_update(
            round_number=roster.round,
            update_N=offer.x_N,
            grid=self._replica.run.grid,
            max_rms=self._replica.run.charter.reduce.max_rms,
            recipients=recipients,
            regions={participant.region for participant in roster.participants},
            basis=basis_of(self._replica.head.state_digest, roster.ballot.term, roster.ballot.attempt),
            receipt=offer.receipt,
            masked_among=masked_among,
        )
        if isinstance(permit, Denied):
            offer.is_withheld = True
            # The trainer replaces a diverged update. A secure sum must continue without this peer instead, because it
            # fails whenever an announced update does not come.
            has_bad_values = permit.code in (Reason.NORM_BOUND, Reason.OUT_OF_RANGE)
            offer.has_diverged = has_bad_values and masked_among == 0
            self._peer.sink(denial_event(roster.round, permit))
            return None

        offer.ballots.add(roster.ballot)
        return Contribution(offer.x_N, permit)

    def _possible_recipients(self, roster: Roster, plan: ReducePlan) -> dict[PeerId, str]:
        """Return the other peers of this peer's group with their regions. Any of them may come to own a chunk."""
        neighbours = plan.neighbours(roster.index[self._peer.me])
        if neighbours not in plan.summing_groups and roster.ballot.attempt == 1:
            text = "no peer of this region can be dialled, so none can sum its updates: open the port of one of them"
            self._peer.sink(events.Note(text=text, is_warning=True))
        entries = (roster.participants[index] for index in neighbours)
        return {entry.peer: entry.region for entry in entries if entry.peer != self._peer.me}

    # --- what joins and values state about secure sums ----------------------------------------------------------------

    async def measure_for_secure_sum(self, offer: Offer | None) -> None:
        """Have the gate measure an update's norm, if the run has secure sums. Call `announce_update` next."""
        if offer is not None and self._replica.run.secure is not None and not offer.is_withheld:
            await self._peer.gate.measure_update(offer.x_N, self._replica.run.grid)

    def announce_update(self, ballot: wire.Ballot, offer: Offer | None) -> tuple[bool, bytes]:
        """Return whether this peer's join announces an update, and the public key for its masks if it needs one."""
        if offer is None:
            return False, b""
        if self._replica.run.secure is None:
            return True, b""

        if offer.is_spent or self._is_withheld(offer) or offer.is_short:
            return False, b""
        # Everybody knows that an update without tokens is zero. As the third in a sum, it would not hide the other two.
        if offer.tokens <= 0 or not self.masks.may_contribute(self._replica.run, self._replica.round):
            return False, b""
        return True, self.masks.mask_key(ballot)

    def _is_withheld(self, offer: Offer) -> bool:
        """Return whether the gate keeps an update out of secure sums. Asking before the join saves a failed sum."""
        if not offer.is_withheld:
            denied = self._peer.gate.precheck_update(
                round_number=self._replica.round,
                update_N=offer.x_N,
                grid=self._replica.run.grid,
                max_rms=self._replica.run.charter.reduce.max_rms,
                receipt=offer.receipt,
            )
            if denied is not None:
                offer.is_withheld = True
                self._peer.sink(denial_event(self._replica.round, denied))
        return offer.is_withheld

    def member_to_leave_out(self) -> str:
        """Return the member that this peer's next join asks secure sums to do without, which is usually none."""
        run = self._replica.run
        if not run.masks_in_groups:
            return ""
        # A peer joins a round again only if its last attempt has failed.
        roster = None if self.reduction is None else self.reduction.roster
        if roster is not None and roster.round == self._replica.round and roster.digest != self._noted_failure:
            self._noted_failure = roster.digest
            self._leave_one_out.note_failure(divide_roster(run, roster), roster.index.values(), self._lost_in(roster))
        return self._leave_one_out.member

    def _learn_from_record(self) -> None:
        run = self._replica.run
        round_number = self._replica.head.round
        if not run.masks_in_groups or round_number == self._noted_round:
            return
        self._noted_round = round_number
        decided = self._replica.archive.committed(round_number)
        if decided is not None and not decided.value.is_empty:
            self._leave_one_out.note_record(decided, divide_roster(run, decided.roster), self._lost_in(decided.roster))

    def _lost_in(self, roster: Roster) -> frozenset[int]:
        """Return the peers that this one has given up on in a roster's secure sums."""
        reduction = self.reduction
        if reduction is None or reduction.roster.digest != roster.digest or not isinstance(reduction.sums, MaskedSums):
            return frozenset()
        return reduction.sums.driver.blamed or frozenset(roster.index[peer] for peer in reduction.failed_owners)

    async def check_length(
        self, value: Value, results: Sequence[Buffer], ballot: wire.Ballot, offer: Offer | None
    ) -> None:
        """Check that the mean of a new value's secure sums is not far longer than this peer's own update.

        A value from an earlier attempt than `ballot` may be decided, so it is too late to object to that.

        Raises:
            AttemptError: The mean is too long.
        """
        run = self._replica.run
        if not run.masks_in_groups or value.keeps_base or offer is None:
            return
        roster = read_roster(value.roster, self._replica.run_of(value), value.base_digest)
        if roster.ballot == ballot:
            await check_mean_length(run, roster, results, offer, self._ranges())

    def next_ranges(self, run: Run, from_mean: bytes, contributors: Sequence[bytes]) -> bytes:
        """Return the encoded ranges that a value must state, given those that follow from its mean.

        A chunk without contributors says nothing about the size of updates, so it keeps its ranges.
        """
        empty_chunks = [chunk for chunk, bitmap in enumerate(contributors) if not any(bitmap)]
        if not run.masks_in_groups or not empty_chunks:
            return from_mean
        codes = run.secure_codes
        current_K = self._ranges()
        next_K = unpack_ranges(from_mean, current_K.size).copy()
        for chunk in empty_chunks:
            bounds = run.grid.bounds(chunk)
            codes.ranges_of(next_K, bounds)[:] = codes.ranges_of(current_K, bounds)
        return pack_ranges(next_K)

    def current_ranges(self) -> bytes:
        """Return the encoded clipping ranges of the open round's secure sums, which a value without results repeats."""
        return b"" if self._replica.run.secure is None else pack_ranges(self._ranges())

    def check_counted(self, run: Run, roster: Roster, contributors: Sequence[bytes]) -> None:
        """Check that every chunk of a secure sum has contributors whose masks may have been removed.

        Raises:
            ProtocolError: Other peers were counted.
        """
        if run.secure is None:
            return
        if run.masks_in_groups:
            grouping = divide_roster(run, roster)
            if not all(grouping.may_count(frozenset(roster.contributors(bitmap))) for bitmap in set(contributors)):
                raise ProtocolError("a chunk with too few of a masking group's members, or one that was left out")
            return
        expected = form_masking_groups(run, roster, self.make_plan(run, roster), self._ranges()).contributors
        if set(contributors) != {roster.bitmap(expected)}:
            raise ProtocolError("chunks that are not the sums of all contributors to a secure sum")

    def check_sums(self, run: Run, value: Value, roster: Roster) -> None:
        """Check what a value states about secure sums.

        Raises:
            ProtocolError: Its contributors or its clipping ranges are not those that follow from the roster and head.
        """
        if not value.is_empty:
            self.check_counted(run, roster, value.contributors)
        if value.keeps_base and value.ranges != self.current_ranges():
            raise ProtocolError("a round that keeps the base, and changes the ranges of secure sums")

    def _ranges(self) -> Vector:
        ranges_K = self.masks.ranges(self._replica.run, self._replica.round)
        if ranges_K is None:
            raise ProtocolError("this peer does not know the ranges that follow from the last round")
        return ranges_K
