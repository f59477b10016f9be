"""Turns a trainer's updates into offers for the rounds, and keeps in the residual whatever no round has counted.

An *offer* is the vector that this peer submits to a round. Every round has three steps:

    hand over   x = scale * update + residual       this offer stays unchanged until its round's record is known
    commit      the trainer moves to the new base, and reapplies the steps made since (`diloco/inner_steps.py`)
    settle      residual = x - the counted values   (`round/aggregation.py`)

After a normal round, the residual holds only what quantisation has lost. If a round goes by without the offer, the
entire offer can become the residual instead. Such a *whole update* is *carried* into the next offer, with its tokens.

Under secure aggregation, a peer hides its update with a random *self-mask*, which it reveals to let the sum be read.
The update is then *spent*: it must not enter a second sum, because the difference between two sums could expose it.

This file talks to the trainer and works on the vectors. The decisions about late and lost work are made by the state
machine in `update_states.py`. `UpdateTracker._apply` sends it an event, and may get back a *request* for work on a
vector, whose outcome is then sent as the next event.

Shapes: N is the number of elements in the model, and F the number in a round's fragment. The trainer's buffer has room
for N elements, but a round uses only the first F, so `update_N`, `x_N` and `x_F` all refer to that one buffer.
"""

import asyncio

from swarm import events
from swarm.chain.records import Decided
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.identity.peer_id import PeerId
from swarm.node.training import update_states as states
from swarm.node.training.interface import Trainer, Update
from swarm.node.training.round_length import step_budget
from swarm.node.training.update_states import Activity, OfferSummary, RoundResult, StepsFate, max_missed_rounds
from swarm.reduce.reduction import Reduction
from swarm.round.aggregation import settle_residual
from swarm.round.outcome import Offer
from swarm.storage.documents import Rulebook
from swarm.storage.head import Head
from swarm.storage.residual import Residual
from swarm.vector import threads
from swarm.vector.grid import Readable


class UpdateTracker:
    """Drives a trainer from round to round.

    The calls in each round are, in order:

    1. `begin` plans how long the trainer may take.
    2. `next_offer` runs as a task beside the round, which may end before the offer is ready.
    3. `ended` finds out, once the round is over, whether there is an offer to settle.
    4. `end` updates the residual according to the round's record.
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
        """Take over the residual of earlier rounds. `carried_tokens` counts the tokens of the whole updates in it."""
        self._rulebook = rulebook
        self._me = me
        self._trainer = trainer
        self._residual = residual
        self._sink = sink
        self._state = states.TrackerState(inherited_tokens=carried_tokens)
        self._budget = step_budget(rulebook.run.charter.training, me, sink)
        self._requested: asyncio.Future[Update] | None = None
        """The update that the trainer was last asked for."""
        self._requested_round = 0
        self._scale = 1.0
        """The factor for this peer's updates, from the last round in which it had tokens (`Run.update_scale`)."""
        self._adding = asyncio.Lock()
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
        """The tokens of the whole updates in the residual."""
        return self._state.carried_tokens

    def carried_into(self, round_number: int) -> int:
        """Return the tokens of the whole updates that will go into this peer's offer for a round."""
        return self._state.carried_into(self.run, round_number)

    def set_spent_round(self, round_number: int) -> None:
        """Note the last round in which this peer, before it restarted, revealed a self-mask.

        A new update for that round would repeat the same batches, so it counts as spent too.
        """
        self._apply(states.SpentRoundKnown(round_number))

    def set_idle(self, *, is_idle: bool) -> None:
        """Note whether the trainer has stopped making steps."""
        self._apply(states.IdlenessChanged(is_idle))

    # --- making an offer ----------------------------------------------------------------------------------------------

    def begin(self, head: Head, last: Roster | None, due_in_s: float = 0.0) -> None:
        """Plan the round after `head`. `last` is the roster in the head's record, or None if there is none."""
        self._apply(states.RoundBegan(head.round + 1))
        self._budget.plan(self.run.charter.training, head, last, due_in_s)
        if last is not None and self._me in last.index:
            own_tokens = last.participants[last.index[self._me]].tokens
            if own_tokens:
                max_tokens = max((entry.tokens for entry in last.participants if entry.contributes), default=0)
                self._scale = self.run.update_scale(own_tokens, max_tokens)

    async def next_offer(self, head: Head) -> Offer:
        """Have the trainer make an update for the round after `head`, and return it with the residual added."""
        await self._trainer.release()
        await self._store_late_update()
        round_number = head.round + 1
        update = await self._request_update(head)

        tokens = await self._effective_tokens(update, round_number)
        tokens += self.carried_into(round_number)
        x_F = update.update_N
        async with self._adding:
            rms = await self._residual.add_to(self._fragment(round_number), x_F, self._scale)

        self._apply(states.OfferMade(round_number))
        is_spent = round_number == self._state.spent_round
        return Offer(x_F, tokens, update.tokens_per_s, update.receipt, is_spent=is_spent, rms=rms)

    async def _request_update(self, head: Head) -> Update:
        """Give the trainer the base of `head`, and wait for its update."""
        round_number = head.round + 1
        steps = self._state.steps
        is_late = self._state.is_late(self.run, round_number)
        seconds = self._budget.seconds(is_late=is_late, has_carried=self.carried_into(round_number) > 0)
        # `keeps` reapplies the trainer's uncounted steps to the new base, and `is_fresh` resets its optimizer.
        self._requested = self._trainer.begin(
            head, seconds, keeps_steps=steps is StepsFate.KEPT, is_fresh=steps is StepsFate.DIVERGED
        )
        self._requested_round = round_number
        self._apply(states.TrainerAsked())

        # If the round ends first, this task is cancelled. The shield lets the next round pick up the late update.
        update = await asyncio.shield(self._requested)
        if is_late:
            # Joining ahead of the planned time would start the leader's deadline, and make the other peers late.
            await self._budget.wait_until_planned_time()
        self._budget.restart()
        self._budget.step_s = update.step_s
        self._apply(states.UpdateArrived(is_in_time=True))
        return update

    async def _effective_tokens(self, update: Update, round_number: int) -> int:
        """Return the tokens to claim for an update, or 0 if the trainer's steps have stopped changing weights.

        Such a trainer must not get a weight in the mean, or earn the right to own chunks.
        """
        if not update.tokens:
            return 0
        elements = self.run.fragments.grid(self._fragment(round_number)).elements
        self._apply(states.UpdateMeasured(is_zero=await threads.is_zero(update.update_N, elements)))
        # One fragment may hold only frozen weights, so wait for as many zero updates as it takes to cover all layers.
        if self._state.zero_updates < self.run.fragments.sweep_rounds:
            return update.tokens

        text = f"round {round_number}: the trainer's steps have changed no weight, so they count for nothing"
        self._sink(events.Note(text=f"{text}. Look at its device and its script", is_warning=True))
        return 0

    async def _store_late_update(self) -> None:
        """If the requested update has arrived after its round was over, add it to the residual or drop it."""
        if self._state.activity is not Activity.ASKED or self._requested is None or not self._requested.done():
            return
        round_number = self._requested_round
        update = self._requested.result()
        self._apply(states.UpdateArrived(is_in_time=False))
        self._budget.step_s = update.step_s

        if self._state.steps is not StepsFate.KEPT:
            limit_s = (max_missed_rounds(self.run) - 1) * self.run.charter.training.round_seconds
            self._budget.warn_if_slow(round_number, limit_s)
            return
        async with self._adding:
            await self._residual.add_to(self._fragment(round_number), update.update_N, self._scale)
            request = self._apply(states.LateUpdateAdded(round_number, update.tokens))
            await self._store_leftover(request, update.update_N)

    async def replace_offer(self, head: Head, lost: Offer) -> Offer:
        """Drop an offer that no attempt can take, together with the residual in it, and return a new one."""
        self._apply(states.OfferLost(head.round + 1, lost.tokens, lost.is_damaged, lost.has_diverged))
        self._budget.restart()
        return await self.next_offer(head)

    def hurry(self) -> None:
        """Ask the trainer for its update now, because the other peers are ready."""
        self._budget.mark_due()  # a trainer that does not have this round's base yet gets no more time either
        if self._state.activity is Activity.ASKED and self._requested is not None and not self._requested.done():
            self._trainer.finish()

    def keep_training(self) -> bool:
        """Let the trainer make more steps while no round can commit. Return False if it is already at work."""
        if self._state.activity is not Activity.HANDED_OVER:
            return False
        self._apply(states.QuorumLost())
        self._trainer.keep_training()
        return True

    # --- ending a round -----------------------------------------------------------------------------------------------

    async def collect_offer(self, pending: "asyncio.Future[Offer]", offer: Offer | None) -> Offer | None:
        """Return the offer to pass to `end`, or None if the trainer delivered none for the round that has ended.

        The caller may cancel `pending` right afterwards, because this waits until no vector addition is half done.

        Args:
            pending: The task that runs `next_offer`. Its result is returned if it finished too late for the round.
            offer: The offer that the round saw, if any.
        """
        async with self._adding:
            is_ready = pending.done() and not pending.cancelled() and pending.exception() is None
        return pending.result() if offer is None and is_ready else offer

    async def end(
        self, round_number: int, offer: Offer | None, decided: Decided | None, reduction: Reduction | None, tokens: int
    ) -> None:
        """Settle this peer's offer for a round that is over, and report what becomes of any steps it has not counted.

        Args:
            offer: The result of `ended`.
            decided: The round's record, or None if nobody can say what the round counted.
            reduction: This peer's all-reduce in that round, if it has one.
            tokens: The tokens of the trainer's steps since its last update.
        """
        result = self._classify(offer, decided)
        summary = None if offer is None else _summarise(offer)
        is_counted = False
        if decided is not None and result in (RoundResult.LISTED, RoundResult.AVERAGED_ANOTHER):
            is_counted = decided.roster.index[self._me] in decided.counted
        request = self._apply(states.RoundEnded(round_number, result, summary, tokens, is_counted))

        # The state machine asks for one of three things, or for nothing if it has dropped the offer:
        #   SubtractResidual  the round counted an update from before a restart, which already included the residual
        #   Settle            the roster has this peer's update, so only the part that was not counted is kept
        #   CheckNorm         the round went by without the offer, which may be carried as a whole
        if offer is not None:
            if isinstance(request, states.SubtractResidual):
                await self._residual.subtract_from(self._fragment(round_number), offer.x_N)
                offer.tokens -= request.tokens
                request = self._apply(states.ResidualSubtracted(round_number, _summarise(offer)))
            if isinstance(request, states.Settle):
                assert decided is not None, "only a known round is settled"
                self._apply(await self._settle(offer, decided, reduction))
            else:
                await self._store_leftover(request, offer.x_N)

        if result is not RoundResult.EMPTY:
            self._apply(states.RoundClosed(round_number, tokens))

    def _classify(self, offer: Offer | None, decided: Decided | None) -> RoundResult:
        """Return what a round's record says about this peer and its offer.

        A *contributor* has announced an update in the roster. That update is *averaged* if it is in the mean of at
        least one chunk, and *counted* if, in addition, no quality vote has rejected the round.
        """
        if decided is None:
            return RoundResult.UNKNOWN
        if decided.value.is_empty:
            return RoundResult.EMPTY
        if not decided.roster.is_contributor(self._me):
            return RoundResult.ABSENT
        # An offer can be in the mean only if it entered the attempt that made this roster. Otherwise the mean holds an
        # earlier update of this peer, such as one from before a restart.
        was_in_attempt = offer is not None and decided.roster.ballot in offer.ballots
        if not was_in_attempt and decided.roster.index[self._me] in decided.averaged:
            return RoundResult.AVERAGED_ANOTHER
        return RoundResult.LISTED

    async def _settle(self, offer: Offer, decided: Decided, reduction: Reduction | None) -> states.Settled:
        """Replace the residual by what a round has left of the offer."""
        round_number = decided.value.round
        try:
            with self._residual.replacing(self._fragment(round_number)) as new_residual:
                is_within_bound = await settle_residual(self.run, self._me, offer, decided, reduction, new_residual)
        except StateError as error:
            is_within_bound = True  # the write failed, and only an offer within the norm bound is written at all
            text = f"round {round_number}: what is left over of this peer's update is dropped: {error}"
            self._sink(events.Note(text=text, is_warning=True))
        is_left_out = decided.has_left_out(self._me)
        return states.Settled(round_number, offer.tokens, is_within_bound, is_left_out, decided.value.is_rejected)

    async def _store_leftover(self, request: states.Request | None, x_F: Readable) -> None:
        """Save an offer that no round has taken as the new residual, if the state machine requests that.

        It first requests `CheckNorm`, and then `Store` unless it decides to drop the offer. None does nothing.
        """
        if isinstance(request, states.CheckNorm):
            run = self.run.of_round(request.leftover.round)
            is_within_bound = await threads.largest_rms_async(x_F, run.grid) <= run.charter.reduce.max_rms
            request = self._apply(states.NormChecked(request.leftover, is_within_bound))

        if isinstance(request, states.Store):
            try:
                await self._residual.keep(self._fragment(request.leftover.round), x_F)
            except StateError:
                self._apply(states.DiskRefused(request.leftover))
            else:
                self._apply(states.Stored(request.leftover))

    def drop_after_head_jump(self, round_number: int, tokens: int) -> None:
        """Drop all uncounted steps, because the head has jumped far from the base on which they were made."""
        # Only rounds that are due by the clock let a cut-off trainer make steps without limit. In other runs the
        # uncounted steps are few, so the charter's `training.late` decides about them as usual.
        if self._budget.is_open_ended:
            self._apply(states.HeadJumped(round_number, tokens))

    def drop_after_rollback(self, round_number: int, tokens: int) -> None:
        """Drop all the trainer's work and its optimizer's state, because the founders have undone the last rounds."""
        self._apply(states.RolledBack(round_number, tokens))

    def leave(self, round_number: int, tokens: int) -> None:
        """Report any late steps that are lost because this peer is stopping."""
        self._apply(states.Leaving(round_number, tokens))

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
    return OfferSummary(offer.tokens, offer.is_spent, was_sent=bool(offer.ballots))
