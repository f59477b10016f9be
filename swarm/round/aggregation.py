"""Brings this peer's update into the sums that the charter names: a plain mean, a guarded mean or a secure sum.

Each method begins with the case of a mean. The rest is about secure sums: which peers give to them under a roster, and
what a join and a value must say of them.
"""

from collections.abc import Sequence
from functools import partial
from typing import Literal, Protocol

from swarm import events
from swarm.chain.committee import refused_owners, unproven_volunteers
from swarm.chain.lengths import MeanLimits
from swarm.chain.records import Decided, Value
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.manifest import CROSSING_MEMBERS
from swarm.charter.rules import SECURE_MEMBERS
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.attempt import denial_event
from swarm.reduce.delivery import AuxiliaryResidual, Contribution, Delivery, quantisation_error
from swarm.reduce.judge import Judge
from swarm.reduce.open_sums import GuardedOpenSums, KeepPart, OpenSums
from swarm.reduce.plan import OwnerLimits, ReducePlan
from swarm.reduce.reduction import PlainSums, Reduction
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.reduce.secure.masking_groups import MaskingGroups, count_members, form_masking_groups
from swarm.reduce.secure.peer_state import SecurePeerState
from swarm.reduce.secure.sums import MaskedSums
from swarm.round.deadlines import AdaptiveDeadlines, Phase
from swarm.round.local_peer import LocalPeer
from swarm.round.outcome import Offer
from swarm.round.replica import Replica
from swarm.sovereignty.permit import Denied, basis_of
from swarm.sovereignty.reasons import Reason
from swarm.vector.grid import Vector
from swarm.vector.secure_codes import pack_ranges
from swarm.vector.stored import Int8Chunks
from swarm.vector.turns import largest_rms_async, map_chunks, on_loop

_SLOW_ROUNDS = 3
"""As many as `swarm.net.tcp.rates` remembers."""


class Masking:
    """How this peer enters the secure sums of one roster."""

    def __init__(
        self, peer: LocalPeer, run: Run, masks: SecurePeerState, roster: Roster, plan: ReducePlan, ranges_K: Vector
    ) -> None:
        self._peer, self._run, self._masks = peer, run, masks
        self._roster = roster
        self._plan = plan
        self._participant = roster.index[self._peer.me]
        self._secrets = self._masks.take(roster.ballot)
        self._ranges_K = ranges_K
        self.masking_groups: MaskingGroups = form_masking_groups(self._run, roster, plan, self._ranges_K)

    def takes(self, offer: Offer) -> bool:
        """Whether this peer's update goes into a secure sum. If its region is too small for one, an event says so and
        the update is kept."""
        if not self._roster.participants[self._participant].contributes or offer.is_spent or self._secrets is None:
            return False
        if self._participant not in self.masking_groups.contributors:
            reason = f"fewer than {SECURE_MEMBERS} members near this peer take part: no sum would hide its update"
            denied = self._peer.gate.withhold(Reason.NOT_MASKED, reason, round_number=self._roster.round)
            self._peer.sink(denial_event(self._roster.round, denied))
            return False
        return True

    def stage(self, offer: Offer | None) -> SecureSumDriver:
        """The driver of this attempt's secure sums; `offer` is this peer's input to them."""

        async def spend() -> None:
            assert offer is not None, "who gives nothing reveals nothing"
            offer.is_spent = True
            await self._masks.spend(self._roster.round)

        return SecureSumDriver(
            run=self._run,
            roster=self._roster,
            plan=self._plan,
            index=self._participant,
            masking_groups=self.masking_groups,
            ranges_K=self._ranges_K,
            secrets=None if offer is None else self._secrets,
            seal=self._peer.seal,
            spend=spend,
            sink=self._peer.sink,
        )


def describe_crossing(run: Run, decided: Decided) -> Literal["", "members", "few", "single", "masked"]:
    """How this round's sums came over borders between regions."""
    roster = decided.roster
    if len({participant.region for participant in roster.participants}) == 1:
        return ""
    if run.secure is not None and run.secure.across_regions:
        return "masked"
    sums = [roster.members_by_region(roster.contributors(bitmap)) for bitmap in set(decided.value.contributors)]
    least = min((count for members in sums for count in members.values()), default=CROSSING_MEMBERS)
    return "members" if least >= CROSSING_MEMBERS else "few" if least > 1 else "single"


class SpotChecker(Protocol):
    """The rounds' side of audits (`swarm.node.spot_checks`)."""

    def verdicts(self) -> bytes | None:
        """For this peer's next join."""
        ...

    def keeper(self, roster: Roster, plan: ReducePlan) -> KeepPart | None: ...


class Aggregator:
    """This peer's side of the all-reduce, with what it remembers from one round to the next."""

    def __init__(self, peer: LocalPeer, replica: Replica, book: AdaptiveDeadlines) -> None:
        """Raises StateError if the last spent round cannot be read from disk."""
        self._peer, self._replica, self._book = peer, replica, book
        self.reduction: Reduction | None = None
        """This peer's reduction of the latest attempt with a roster. It serves other peers until the next one."""
        self.masks = SecurePeerState(replica.store, replica.archive)
        self.spot_checks: SpotChecker | None = None
        self.slow_round: int | None = None
        """The last round in which this peer's link held others up."""
        self.forget_updates()

    @property
    def up_bps(self) -> int:
        """For this peer's join. The meter is late to notice a slow link, which must own no chunks meanwhile."""
        if self.slow_round is not None and 0 <= self._replica.round - self.slow_round <= _SLOW_ROUNDS:
            return self._replica.run.charter.deadlines.slowest_bps // 10
        return self._peer.link.rates_bps[0]

    def forget_updates(self) -> None:
        """Forgets what this peer has kept of others' updates as an owner: founders have taken their rounds back."""
        self.rounding = AuxiliaryResidual(self._replica.run.fragments, self._replica.residuals)
        """An auxiliary peer's error feedback."""
        self.judge = Judge(partial(on_loop, self._peer.note), self._peer.me)
        """Remembers which peers' updates contradict all others, as this peer has seen it."""

    def end_reduction(self) -> None:
        """Ends the last attempt's reduction: it serves no peer any more, frees its memory, and teaches deadlines."""
        if self.reduction is not None:
            lesson_s = self.reduction.arrivals.deadline_sample_s
            if lesson_s is not None:
                self._book.observe(Phase.REDUCE, lesson_s)
            self.reduction.close()
            self.reduction = None

    def end_round(self) -> None:
        """Ends the last reduction, but not that of a committed attempt: others still learn from its late parts."""
        if self.reduction is None:
            return
        roster = self.reduction.roster
        decided = self._replica.archive.committed(roster.round)
        if decided is not None and decided.roster.digest == roster.digest:
            self.reduction.commit()
        else:
            self.end_reduction()

    def plan_of(self, run: Run, roster: Roster) -> ReducePlan:
        """The owners of a roster's chunks. Under secure sums groups must not shrink to fit their owners' links."""
        service = self._replica.voter_set.origin.service
        owning = (
            OwnerLimits.for_run(run, unproven_volunteers(roster, service), refused_owners(roster, service))
            if run.secure is None
            else None
        )
        levels, fastest_bps = run.charter.reduce.levels, run.charter.deadlines.fastest_bps
        return ReducePlan(roster, run.grid.chunks, levels, run.min_members, owning, fastest_bps)

    async def sums_of(
        self, roster: Roster, plan: ReducePlan, offer: Offer | None, limits: MeanLimits | None
    ) -> PlainSums:
        """The sums of a roster, with what the gate lets out of this peer's offer.

        Raises:
            ProtocolError: the charter wants secure sums, and this roster can have none.
        """
        run = self._replica.run
        if run.secure is None:
            given = await self._contribution(roster, plan, offer)
            keep = None if self.spot_checks is None else self.spot_checks.keeper(roster, plan)
            sums = GuardedOpenSums(run, roster, self.judge, limits, keep) if run.is_guarded else OpenSums(run, roster)
            return PlainSums(Delivery(run, given, self._replica.residuals), sums)
        masking = Masking(self._peer, run, self.masks, roster, plan, self._ranges())
        taken = offer if offer is not None and masking.takes(offer) else None
        circle = masking.masking_groups.summed_by(plan.neighbours(roster.index[self._peer.me]))
        given = await self._contribution(roster, plan, taken, count_members(roster, circle))
        return MaskedSums(run, roster, given, masking.stage(taken), self._replica.residuals)

    async def weigh(self, offer: Offer | None) -> None:
        """Measures an update, since its join says whether the gate lets it out. Call `entry` right after."""
        if offer is not None and self._replica.run.secure is not None and not offer.is_withheld:
            await self._peer.gate.weigh(offer.x_N, self._replica.run.grid)

    def entry(self, ballot: wire.Ballot, offer: Offer | None) -> tuple[bool, bytes]:
        """For this peer's join: whether it gives an update, and the key of its masks."""
        if offer is None or self._replica.run.secure is None:
            return offer is not None, b""
        # An update without tokens is publicly zero. As the third of a sum, it would hide nothing of the other two.
        is_fit = not (offer.is_spent or self._withholds(offer)) and offer.tokens > 0
        gives = is_fit and self.masks.may_contribute(self._replica.run, self._replica.round)
        return gives, self.masks.mask_key(ballot) if gives else b""

    def _withholds(self, offer: Offer) -> bool:
        """Whether the gate keeps an update back from secure sums. Asked before the join, so that no sum waits."""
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

    def current_ranges(self) -> bytes:
        """The encoded ranges of secure sums in the open round. A value that leaves the base unchanged repeats them."""
        return b"" if self._replica.run.secure is None else pack_ranges(self._ranges())

    def check_counted(self, run: Run, roster: Roster, contributors: Sequence[bytes]) -> None:
        """Refuses contributors that are not exactly the givers of a roster's secure sums, under the rules of `run`.

        Raises:
            ProtocolError: other peers were counted.
        """
        if run.secure is None:
            return
        givers = form_masking_groups(run, roster, self.plan_of(run, roster), self._ranges()).contributors
        if set(contributors) != {roster.bitmap(givers)}:
            raise ProtocolError("chunks that are not the sums of all that gave to a secure sum")

    def check_sums(self, run: Run, value: Value, roster: Roster) -> None:
        """Raises ProtocolError for a value whose contributors or ranges of secure sums are not those that follow."""
        if not value.is_empty:
            self.check_counted(run, roster, value.contributors)
        if value.keeps_base and value.ranges != self.current_ranges():
            raise ProtocolError("a round that keeps the base, and changes the ranges of secure sums")

    def _ranges(self) -> Vector:
        ranges_K = self.masks.ranges(self._replica.run, self._replica.round)
        if ranges_K is None:
            raise ProtocolError("this peer does not know the ranges that follow from the last round")
        return ranges_K

    async def _contribution(
        self, roster: Roster, plan: ReducePlan, offer: Offer | None, masked_among: int = 0
    ) -> Contribution | None:
        """This peer's input to a reduction. `masked_among` is the number of members that hide it; 0 if owners read
        it."""
        if offer is None:
            return None
        # Every peer that may own a chunk of this peer's group, as first owner or as heir.
        near = plan.neighbours(roster.index[self._peer.me])
        if near not in plan.summing_groups and roster.ballot.attempt == 1:
            text = "no peer of this region can be dialled, so none can sum its updates: open the port of one of them"
            self._peer.sink(events.Note(text=text, is_warning=True))
        recipients = {
            roster.peers[participant]: roster.participants[participant].region
            for participant in near
            if roster.peers[participant] != self._peer.me
        }
        rms, offer.rms = offer.rms, None  # later attempts measure again: an owner may have refused the update
        await self._peer.gate.weigh(offer.x_N, self._replica.run.grid, rms)
        judged = self._peer.gate.check_update(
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
        if isinstance(judged, Denied):
            offer.is_withheld = True
            # A secure sum fails for each announced update that does not come, so it must go on without this peer.
            offer.has_diverged = not masked_among and judged.code in (Reason.NORM_BOUND, Reason.OUT_OF_RANGE)
            self._peer.sink(denial_event(roster.round, judged))
            return None
        offer.ballots.add(roster.ballot)
        return Contribution(offer.x_N, judged)


async def settle(
    run: Run, me: PeerId, offer: Offer, decided: Decided, reduction: Reduction | None, left: Int8Chunks
) -> bool:
    """Puts the new residual into `left`, which holds zeros. False if the update was fit for no round.

    The offer is only read, since it may lie in a file.

    A chunk that was counted leaves its quantising error; one that was not stays whole. If this peer made the committed
    result or its region's sum, the chunk leaves the quantising error of that mean instead.

    An update that no gate lets out (with a NaN in it, or above the norm bound) was never sent. It is dropped whole, so
    that it does not spoil the next ones.

    If the members rejected the round (swarm.chain.quality), every chunk that counted this peer's update is dropped as
    well: the trainer begins again from the same base.

    Raises:
        StateError: the disk refuses a chunk of the residual.
    """
    run, x_N = run.of_round(decided.value.round), offer.x_N
    participant = decided.roster.index.get(me)
    was_offered = participant is not None and decided.roster.ballot in offer.ballots
    here = None if reduction is None else (reduction.roster.round, reduction.roster.ballot)
    is_same_attempt = here == (decided.roster.round, decided.roster.ballot)
    was_given = reduction is not None and is_same_attempt and reduction.delivery.contribution is not None
    if not was_given and not await largest_rms_async(x_N, run.grid) <= run.charter.reduce.max_rms:
        return False
    if offer.is_spent and not was_offered:
        return True  # others may have opened that sum: nothing of it is used again

    def settle_chunk(chunk: int) -> None:
        counted = decided.roster.contributors(decided.value.contributors[chunk])
        if not (was_offered and participant in counted):
            left.put(chunk, x_N[run.grid.bounds(chunk)])
        elif decided.value.is_rejected or (offer.is_spent and not was_given):
            return  # the quantising error went with a secure sum of an earlier attempt
        elif reduction is None or not was_given:
            left.put(chunk, quantisation_error(run, x_N[run.grid.bounds(chunk)]))
        else:
            near = decided.roster.bitmap(reduction.plan.neighbours(reduction.index).intersection(counted))
            reduction.delivery.settle_chunk(chunk, left, digest=decided.value.chunk_digests[chunk], group_bitmap=near)

    await map_chunks(run.grid, settle_chunk, range(len(decided.value.contributors)), x_N)
    return True
