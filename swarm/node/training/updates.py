"""Turns a trainer's updates into offers for the rounds, and keeps in the residual whatever no round has counted.

An *offer* is the vector that this peer submits to a round, and the *residual* is its error feedback buffer:

    before a round    offer = scale * update + residual
    after it          residual = offer - the values that the round has counted

After a normal round, the residual holds only what quantisation has lost. If a round goes by without the offer, the
entire offer can become the residual instead. It is then *carried* into the next offer, together with its tokens.

Under secure aggregation, a peer hides its update with a random *self-mask*, which it reveals to let the sum be read.
The update is then *spent*: it must not enter a second sum, because the difference between two sums could expose it.

This file talks to the trainer and works on the vectors. Whether late work is carried or dropped is decided by the state
machine in `update_states.py`. `UpdateTracker._apply` sends it an event, and may get back a *request* for work on a
vector, whose outcome is then sent as the next event.

Shapes: `_N` marks the buffer in which an update arrives, and is then turned into the offer. A round uses only its first
elements, one for each element of the *fragment*, which is the part of the model that this round averages.
"""

import asyncio
from collections import Counter
from dataclasses import dataclass

from swarm import events
from swarm.chain.records import Decided
from swarm.chain.roster import Roster, reference_tokens_of
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import StateError
from swarm.identity.peer_id import PeerId
from swarm.node.training import update_states as states
from swarm.node.training.interface import Trainer, Update
from swarm.node.training.round_length import step_budget, wanted_round_s
from swarm.node.training.short_updates import min_update_steps
from swarm.node.training.update_states import Activity, OfferSummary, RoundResult, StepsFate, max_missed_rounds
from swarm.reduce.reduction import Reduction
from swarm.round.outcome import Offer
from swarm.round.schemes.residual import settle_residual
from swarm.storage.head import Head
from swarm.storage.residual import Residual
from swarm.storage.rulebook import Rulebook
from swarm.vector import passes
from swarm.vector.grid import Readable


@dataclass(frozen=True)
class _RequestedUpdate:
    """An update that the trainer was asked for."""

    round: int
    future: asyncio.Future[Update]


class UpdateTracker:
    """Drives a trainer from round to round.

    The calls in each round are, in order:

    1. `begin_round` plans how long the trainer may take.
    2. `next_offer` runs as a task beside the round, which may end before the offer is ready.
    3. `collect_offer` finds out, once the round is over, whether an offer was made.
    4. `end_round` updates the residual according to the round's record.
    """

    def __init__(
        self,
        rulebook: Rulebook,
        me: PeerId,
        trainer: Trainer,
        residual: Residual,
        sink: events.Sink,
        carried_tokens: int = 0,
    ) -> None:
        """Take over the residual of earlier rounds. `carried_tokens` counts the tokens of the offers carried in it."""
        self._rulebook = rulebook
        self._me = me
        self._trainer = trainer
        self._residual = residual
        self._sink = sink
        self._state = states.TrackerState(inherited_tokens=carried_tokens)
        self._budget = step_budget(rulebook.run.charter.training, me, sink)
        self._requested: _RequestedUpdate | None = None
        """The update that the trainer was last asked for."""
        self._scale = 1.0
        """The factor for this peer's updates, which is above 1 if it makes far fewer steps than the fastest peer."""
        self._offered_steps: dict[int, int] = {}
        """For each fragment, the steps in its latest offer or late update. A carried one keeps them."""
        self._offered_s = 0.0
        """When the trainer delivered the update in the latest offer."""
        self._round_trip_s = 0.0
        """How long the last round that listed an offer took from then on."""
        self._addition_lock = asyncio.Lock()
        """Held while vectors are being added, because cancelling a task in the middle would leave half a sum."""

    @property
    def run(self) -> Run:
        """The run under the rules in force."""
        return self._rulebook.run

    @property
    def counted_round(self) -> int:
        """The last round whose base includes an update of this process."""
        return self._state.counted_round

    @property
    def carried_tokens(self) -> int:
        """The tokens of the offers that are carried in the residual."""
        return self._state.carried_tokens

    def carried_into(self, round_number: int) -> int:
        """Return the tokens that are carried into this peer's offer for a round."""
        return self._state.carried_into(self.run, round_number)

    def min_steps(self, round_number: int) -> int:
        """Return the fewest steps that the trainer's update must add to the carried ones for a round's secure sum."""
        enters_no_sum = round_number in (self._state.spent_round, self.run.rules.scoring_round)
        if enters_no_sum:
            return 0
        return max(0, min_update_steps(self.run.charter, round_number) - self._carried_steps(round_number))

    def _carried_steps(self, round_number: int) -> int:
        """Return the steps that are carried into the offer for a round. Those of an earlier process are not known."""
        if not self.carried_into(round_number):
            return 0
        return self._offered_steps.get(self._fragment(round_number), 0)

    def _count_steps(self, update: Update, round_number: int) -> None:
        """Note how many steps an update holds together with the carried ones."""
        steps = self._carried_steps(round_number) + (update.fragment_steps or 0)
        self._offered_steps[self._fragment(round_number)] = steps

    def note_held_back(self, round_number: int) -> None:
        """Note that the trainer's update for a round is due, but has too few steps for a secure sum."""
        self._apply(states.UpdateHeldBack(round_number))

    def set_spent_round(self, round_number: int) -> None:
        """Note the last round in which this peer, before it restarted, revealed a self-mask.

        A new update for that round would repeat the same batches, so it counts as spent too.
        """
        self._apply(states.SpentRoundKnown(round_number))

    def set_idle(self, *, is_idle: bool) -> None:
        """Note whether the trainer has stopped making steps."""
        self._apply(states.IdlenessChanged(is_idle))

    # --- making an offer ----------------------------------------------------------------------------------------------

    def begin_round(self, head: Head, last_roster: Roster | None, due_in_s: float = 0.0) -> None:
        """Plan the round after `head`, whose record has the roster `last_roster` if there is one."""
        self._apply(states.RoundBegan(head.round + 1))
        self._budget.plan(self.run.charter, head, last_roster, due_in_s)
        if last_roster is not None and self._me in last_roster.index:
            self._adjust_scale(last_roster)

    def _adjust_scale(self, roster: Roster) -> None:
        """Derive the factor for this peer's updates from a roster, unless it had no tokens in that round."""
        own_tokens = roster.participants[roster.index[self._me]].tokens
        if own_tokens:
            self._scale = self.run.update_scale(own_tokens, reference_tokens_of(self.run, roster.participants))

    async def next_offer(self, head: Head) -> Offer:
        """Have the trainer make an update for the round after `head`, and return it with the residual added."""
        await self._trainer.release()
        await self._store_late_update()
        round_number = head.round + 1
        update = await self._request_update(head)
        self._offered_s = monotonic_s()

        tokens = await self._effective_tokens(update, round_number)
        tokens += self.carried_into(round_number)
        # A trainer holds a short update back, unless it can make no more steps.
        is_short = update.fragment_steps is not None and update.fragment_steps < self.min_steps(round_number)
        async with self._addition_lock:
            rms = await self._residual.add_to(self._fragment(round_number), update.update_N, self._scale)

        self._count_steps(update, round_number)
        self._apply(states.OfferMade(round_number))
        is_spent = round_number == self._state.spent_round
        return Offer(
            update.update_N,
            tokens,
            update.tokens_per_s,
            update.receipt,
            is_spent=is_spent,
            is_short=is_short,
            rms=rms,
            optimizer=update.optimizer,
            wants_momentum=update.wants_momentum,
            first_batches=update.first_batches,
            wanted_round_s=wanted_round_s(self.run.charter.training, update.step_s, self._round_trip_s),
        )

    async def _request_update(self, head: Head) -> Update:
        """Give the trainer the base of `head`, and wait for its update."""
        round_number = head.round + 1
        keeps_steps = self._state.steps_fate is StepsFate.KEPT
        resets_optimizer = self._state.steps_fate is StepsFate.DIVERGED
        is_late = self._state.is_late(self.run, round_number)
        seconds = self._budget.seconds(is_late=is_late, has_carried=self.carried_into(round_number) > 0)
        future = self._trainer.begin(head, seconds, keeps_steps=keeps_steps, is_fresh=resets_optimizer)
        self._requested = _RequestedUpdate(round_number, future)
        self._apply(states.TrainerAsked())

        # If the round ends first, this task is cancelled. The shield lets the next round pick up the late update.
        update = await asyncio.shield(future)
        if is_late:
            # Joining ahead of the planned time would start the leader's deadline, and make the other peers late.
            await self._budget.wait_until_planned_time()
        self._budget.restart()
        self._budget.step_s = update.step_s
        self._apply(states.UpdateArrived(is_in_time=True))
        return update

    @property
    def _open_request(self) -> _RequestedUpdate | None:
        """The update that the trainer was asked for, unless this tracker has already taken it."""
        return self._requested if self._state.activity is Activity.ASKED else None

    async def _effective_tokens(self, update: Update, round_number: int) -> int:
        """Return the tokens to claim for an update, or 0 if the trainer's steps have stopped changing weights.

        Such a trainer must not get a weight in the mean, or earn the right to own chunks.
        """
        if not update.tokens:
            return 0
        elements = self.run.fragments.grid(self._fragment(round_number)).elements
        self._apply(states.UpdateMeasured(is_zero=await passes.is_zero(update.update_N, elements)))
        # One fragment may hold only frozen weights, so wait for as many zero updates as it takes to cover all layers.
        if self._state.zero_updates < self.run.fragments.sweep_rounds:
            return update.tokens

        text = f"round {round_number}: the trainer's steps have changed no weight, so they count for nothing"
        self._sink(events.Note(text=f"{text}. Look at its device and its script", is_warning=True))
        return 0

    async def _store_late_update(self) -> None:
        """If the requested update has arrived after its round was over, add it to the residual or drop it."""
        requested = self._open_request
        if requested is None or not requested.future.done():
            return
        round_number = requested.round
        update = requested.future.result()
        self._apply(states.UpdateArrived(is_in_time=False))
        self._budget.step_s = update.step_s

        if self._state.steps_fate is not StepsFate.KEPT:
            # The update is dropped. That happens to every update if one step outlasts the rounds that may be missed.
            limit_s = (max_missed_rounds(self.run) - 1) * self.run.charter.training.round_seconds
            self._budget.warn_if_slow(round_number, limit_s)
            return
        async with self._addition_lock:
            await self._residual.add_to(self._fragment(round_number), update.update_N, self._scale)
            self._count_steps(update, round_number)
            request = self._apply(states.LateUpdateAdded(round_number, update.tokens))
            await self._carry_if_requested(request, update.update_N)

    async def replace_offer(self, head: Head, lost: Offer) -> Offer:
        """Drop an offer that no attempt can take, together with the residual in it, and return a new one."""
        self._apply(states.OfferLost(head.round + 1, lost.tokens, lost.is_damaged, lost.has_diverged))
        self._budget.restart()
        return await self.next_offer(head)

    def hurry(self) -> None:
        """Ask the trainer for its update now, because the other peers are ready."""
        self._budget.mark_due()  # a trainer that does not have this round's base yet gets no more time either
        requested = self._open_request
        if requested is not None and not requested.future.done():
            self._trainer.finish()

    def keep_training(self) -> bool:
        """Let the trainer make more steps while no round can commit. Return False if it is already at work."""
        if self._state.activity is not Activity.HANDED_OVER:
            return False
        self._apply(states.QuorumLost())
        self._trainer.keep_training()
        return True

    # --- ending a round -----------------------------------------------------------------------------------------------

    async def collect_offer(self, offer_task: asyncio.Future[Offer], submitted: Offer | None) -> Offer | None:
        """Return the offer that was made for the round that is now over, or None if the trainer delivered none.

        The caller may cancel `offer_task` right afterwards, because this waits until no vector addition is half done.

        Args:
            offer_task: The task that runs `next_offer`. It may have finished too late for the round.
            submitted: The offer that the round saw, if any.
        """
        async with self._addition_lock:
            has_succeeded = offer_task.done() and not offer_task.cancelled() and offer_task.exception() is None
        if submitted is None and has_succeeded:
            return offer_task.result()
        return submitted

    async def end_round(
        self,
        round_number: int,
        offer: Offer | None,
        decided: Decided | None,
        reduction: Reduction | None,
        step_tokens: int,
    ) -> None:
        """Update the residual after a round, and report what becomes of any steps that the round has not counted.

        Args:
            offer: The result of `collect_offer`.
            decided: The round's record, or None if this peer does not have it.
            reduction: This peer's all-reduce in that round, if it has one.
            step_tokens: The tokens of the trainer's steps since its last update.
        """
        result = self._classify(offer, decided)
        if result is RoundResult.LISTED:
            self._round_trip_s = monotonic_s() - self._offered_s
        summary = None if offer is None else _summarise(offer)
        is_counted = False
        if decided is not None and result in (RoundResult.LISTED, RoundResult.AVERAGED_ANOTHER):
            is_counted = decided.roster.index[self._me] in decided.counted
        request = self._apply(states.RoundEnded(round_number, result, summary, step_tokens, is_counted))

        if offer is not None:
            if isinstance(request, states.SubtractResidual):
                request = await self._take_residual_out(offer, round_number, request.tokens)
            if isinstance(request, states.Settle):
                assert decided is not None, "only a known round is settled"
                self._apply(await self._keep_uncounted_part(offer, decided, reduction))
            else:
                await self._carry_if_requested(request, offer.x_N)

        if result is not RoundResult.EMPTY:
            self._apply(states.RoundClosed(round_number, step_tokens))

    async def _take_residual_out(self, offer: Offer, round_number: int, tokens: int) -> states.Request | None:
        """Subtract the residual and its tokens from an offer, and return the state machine's next request.

        The round has counted an update from before this peer's restart, which already included that residual.
        """
        await self._residual.subtract_from(self._fragment(round_number), offer.x_N)
        offer.tokens -= tokens
        return self._apply(states.ResidualSubtracted(round_number, _summarise(offer)))

    def _classify(self, offer: Offer | None, decided: Decided | None) -> RoundResult:
        """Return what a round's record says about this peer and its offer.

        A *contributor* has announced an update in the roster. That update is *averaged* if it is in the mean of at
        least one chunk, and *counted* if, in addition, no quality vote has rejected the round.
        """
        if decided is None:
            return RoundResult.UNKNOWN
        if decided.value.is_empty:
            return RoundResult.EMPTY
        if decided.roster.is_surplus(self._me):
            return RoundResult.SURPLUS
        if not decided.roster.is_contributor(self._me):
            return RoundResult.ABSENT
        # An offer can be in the mean only if it entered the attempt that made this roster. Otherwise the mean holds an
        # earlier update of this peer, such as one from before a restart.
        was_in_attempt = offer is not None and decided.roster.ballot in offer.ballots
        if not was_in_attempt and decided.roster.index[self._me] in decided.averaged:
            return RoundResult.AVERAGED_ANOTHER
        return RoundResult.LISTED

    async def _keep_uncounted_part(self, offer: Offer, decided: Decided, reduction: Reduction | None) -> states.Settled:
        """Replace the residual by the part of the offer that a round with this peer's update has not counted."""
        round_number = decided.value.round
        is_stored = True
        try:
            with self._residual.replacing(self._fragment(round_number)) as new_residual:
                is_within_bound = await settle_residual(self.run, self._me, offer, decided, reduction, new_residual)
        except StateError as error:
            is_stored = False
            is_within_bound = True  # the write failed, and only an offer within the norm bound is written at all
            text = f"round {round_number}: what is left over of this peer's update is dropped: {error}"
            self._sink(events.Note(text=text, is_warning=True))
        return states.Settled(
            round_number,
            _summarise(offer),
            is_within_bound=is_within_bound,
            is_stored=is_stored,
            averaged_share=self._averaged_share(offer, decided),
            is_left_out=decided.has_left_out(self._me),
            is_rejected=decided.value.is_rejected,
        )

    def _averaged_share(self, offer: Offer, decided: Decided) -> float:
        """Return the share of a round's chunks whose means include the offer."""
        roster = decided.roster
        if roster.ballot not in offer.ballots:
            return 0.0
        own_index = roster.index[self._me]
        chunks_by_bitmap = Counter(decided.value.contributors)
        chunks = sum(count for bitmap, count in chunks_by_bitmap.items() if own_index in roster.contributors(bitmap))
        return chunks / chunks_by_bitmap.total()

    async def _carry_if_requested(self, request: states.Request | None, offer_N: Readable) -> None:
        """Make an entire offer that no round has taken the new residual, unless the state machine drops it.

        To carry an offer, it requests `CheckNorm` and then `Store`. To drop one, it stops making requests.
        """
        if isinstance(request, states.CheckNorm):
            run = self.run.of_round(request.leftover.round)
            is_within_bound = await passes.largest_rms_async(offer_N, run.grid) <= run.charter.reduce.max_rms
            request = self._apply(states.NormChecked(request.leftover, is_within_bound))

        if isinstance(request, states.Store):
            try:
                await self._residual.keep(self._fragment(request.leftover.round), offer_N)
            except StateError:
                self._apply(states.DiskRefused(request.leftover))
            else:
                self._apply(states.Stored(request.leftover))

    def drop_after_head_jump(self, round_number: int, step_tokens: int) -> None:
        """Drop all uncounted steps, because the head has jumped far from the base on which they were made."""
        # Only rounds that are due by the clock let a cut-off trainer make steps without limit. In other runs the
        # uncounted steps are few, so the charter's `training.late` decides about them as usual.
        if self._budget.is_open_ended:
            self._apply(states.HeadJumped(round_number, step_tokens))

    def drop_after_rollback(self, round_number: int, step_tokens: int) -> None:
        """Drop all the trainer's work and its optimizer's state, because the founders have undone the last rounds."""
        self._apply(states.RolledBack(round_number, step_tokens))

    def leave(self, round_number: int, step_tokens: int) -> None:
        """Report any late steps that are lost because this peer is stopping."""
        self._apply(states.Leaving(round_number, step_tokens))

    # --- the state machine --------------------------------------------------------------------------------------------

    def _apply(self, event: states.Event) -> states.Request | None:
        """Advance the state machine and carry out its immediate actions. Return its request, if it makes one."""
        self._state, actions = states.advance(self._state, event, self.run)
        for action in actions:
            match action:
                case states.Forget(fragment):
                    self._residual.forget(fragment)
                case states.Report(round_number, tokens, reason, kept):
                    self._sink(events.UpdateLate(round=round_number, tokens=tokens, kept=kept, reason=reason))
                case _:
                    return action
        return None

    def _fragment(self, round_number: int) -> int:
        return self.run.fragments.of_round(round_number)


def _summarise(offer: Offer) -> OfferSummary:
    return OfferSummary(offer.tokens, offer.is_spent, was_sent=bool(offer.ballots), is_short=offer.is_short)
