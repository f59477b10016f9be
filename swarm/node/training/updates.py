"""Keeps account of one peer's inner steps from round to round: offers updates, and keeps the rest that no round counts.

    hand-over   x = scale * update + residual       it stays as it is until the record of its round is known
    commit      the trainer takes the new base under the steps that it has made since (diloco/inner_steps.py)
    settle      residual = x - the counted values   round/aggregation.py

So every inner step is in one place: the trainer's weights, x, the residual, a committed mean, or an event that says it
is lost. A round may be committed without this peer's steps or update. The charter's `training.late` then decides:
`carry` keeps them for the next round, `drop` does not. After three such rounds in a row they are too old, and are
dropped. So are updates that all owners left out three times. The protocol of rounds is in `swarm.round`.

Where a round averages one fragment of the model, all of this is true of each fragment by itself.

Shapes: N elements of the model, F of a round's fragment.
"""

import asyncio
from collections import Counter

from swarm import events
from swarm.chain.records import Decided
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.identity.peer_id import PeerId
from swarm.node.training.interface import Trainer
from swarm.node.training.round_length import step_budget
from swarm.node.training.update_states import (
    DAMAGED,
    DISK_FULL,
    LEFT,
    NOT_IN_ROSTER,
    NOT_READY,
    PARTITIONED,
    RESTARTED,
    SPENT,
    TAKEN_BACK,
    TOO_LARGE,
    TOO_OLD,
    UNKNOWN,
    Asked,
    Steps,
    Unasked,
)
from swarm.reduce.reduction import Reduction
from swarm.round.aggregation import settle
from swarm.round.outcome import Offer
from swarm.storage.documents import Rulebook
from swarm.storage.head import Head
from swarm.storage.residual import Residual
from swarm.vector import threads
from swarm.vector.grid import Readable

MAX_MISSED = 3


def max_missed_rounds(run: Run) -> int:
    """Rounds in a row that may be committed before a peer's uncounted steps are dropped: three for each fragment."""
    return MAX_MISSED * run.fragments.count


class UpdateTracker:
    """The trainer's side of the rounds. In each round call `begin` and `next_offer`, then `ended` and `end`."""

    def __init__(
        self,
        rulebook: Rulebook,
        me: PeerId,
        trainer: Trainer,
        residual: Residual,
        sink: events.Sink,
        carried_tokens: int = 0,
    ) -> None:
        """Takes over the residual that earlier rounds have left, with the tokens of the whole updates in it."""
        self._rulebook, self._me, self._trainer, self._sink = rulebook, me, trainer, sink
        self.is_idle = False
        self._residual = residual
        self._carried = Counter[int]()
        """Tokens of whole updates in the residual, by fragment."""
        self._carried_before = carried_tokens
        self.spent_round = 0
        """The last round for which an earlier process revealed its self-mask: a new update for it is spent, too."""
        self._rounds = 0
        """Rounds that this process has begun. An earlier process may have given an update to the first of them."""
        self.counted_round = 0
        """The last round whose base has an update of this process."""
        self._missed = 0
        """Rounds in a row that were committed without any update of this peer."""
        self._left_out = 0
        """Rounds in a row whose owners all left out this peer's update."""
        self._zeros = 0
        """Updates in a row whose steps changed no weight."""
        self._budget = step_budget(rulebook.run.charter.training, me, sink)
        self._is_carried_over = False
        """Whether the last record had no updates, and this peer's offer for it is in the residual."""
        self._state: Asked | Unasked = Unasked.HANDED_OVER
        self._steps = Steps.KEPT
        self._scale = 1.0
        """The factor for this peer's updates, from the last round in which it had tokens (`Run.update_scale`)."""
        self._adding = asyncio.Lock()
        """Held while vectors are added up: a task that is cancelled in the middle would leave half a sum."""

    def begin(self, head: Head, last: Roster | None, due_in_s: float = 0.0) -> None:
        """Plans the round after a head, whose record has the roster `last`."""
        self._rounds += 1
        self._carried[self._fragment(head.round + 1)] += self._carried_before
        self._carried_before = 0
        self._budget.plan(self.run.charter.training, head, last, due_in_s)
        if last is not None and self._me in last.index and (tokens := last.participants[last.index[self._me]].tokens):
            most_tokens = max(
                (participant.tokens for participant in last.participants if participant.contributes), default=0
            )
            self._scale = self.run.update_scale(tokens, most_tokens)

    async def next_offer(self, head: Head) -> Offer:
        """Returns this peer's offer for the round after `head`, once the trainer has made its update."""
        await self._trainer.release()
        await self._take_late()
        keeps = self._steps is Steps.KEPT
        round_number, fragment = head.round + 1, self._fragment(head.round + 1)
        is_late = keeps and (self._missed > 0 or (self._is_carried_over and self._carried[fragment] > 0))
        seconds = self._budget.seconds(is_late=is_late, has_carried=self._carried[fragment] > 0)
        coming = self._trainer.begin(head, seconds, keeps=keeps, is_fresh=self._steps is Steps.DIVERGED)
        self._state, self._steps = Asked(round_number, coming), Steps.KEPT
        update = await asyncio.shield(coming)
        if is_late:
            await self._budget.wait_out()
        self._budget.restart()
        self._state, self._budget.step_s, self._is_carried_over = Unasked.HANDED_OVER, update.step_s, False
        x_F = update.update_N
        if update.tokens:
            is_zero = await threads.is_zero(x_F, self.run.fragments.grid(fragment).elements)
            self._zeros = self._zeros + 1 if is_zero else 0
        is_void = update.tokens > 0 and self._zeros >= self.run.fragments.sweep_rounds
        if is_void:  # it must not weigh, or earn the ownership of chunks
            text = f"round {round_number}: the trainer's steps have changed no weight, so they count for nothing"
            self._sink(events.Note(text=f"{text}. Look at its device and its script", is_warning=True))
        tokens = (0 if is_void else update.tokens) + self._carried[fragment]
        async with self._adding:
            rms = await self._residual.add_to(fragment, x_F, self._scale)
        if (is_spent := round_number == self.spent_round) and self.run.fragments.count > 1:
            self._steps = Steps.DROPPED  # the repeated batches have moved the other fragments too
        return Offer(x_F, tokens, update.tokens_per_s, update.receipt, is_spent=is_spent, rms=rms)

    async def _take_late(self) -> None:
        """Adds an update to the residual if it came when its round was over."""
        if not (isinstance(self._state, Asked) and self._state.update.done()):
            return
        round_number, update, self._state = self._state.round, self._state.update.result(), Unasked.HANDED_OVER
        self._budget.step_s = update.step_s
        if self._steps is not Steps.KEPT:
            limit_s = (max_missed_rounds(self.run) - 1) * self.run.charter.training.round_seconds
            self._budget.warn_if_slow(round_number, limit_s)
            return
        fragment, x_F = self._fragment(round_number), update.update_N
        async with self._adding:
            await self._residual.add_to(fragment, x_F, self._scale)
            self._carried[fragment] += update.tokens
            if await self._is_within(x_F, round_number):
                await self._keep(round_number, x_F, self._carried[fragment])
            else:
                self._drop(round_number, self._carried[fragment], TOO_LARGE)
                self._steps = Steps.DIVERGED

    def keep_training(self) -> bool:
        """Lets a trainer make more steps while no round can come. Returns False if the trainer is at work already."""
        if self._state is not Unasked.HANDED_OVER:
            return False
        self._state = Unasked.ISLAND
        self._trainer.keep_training()
        return True

    async def replace_offer(self, head: Head, lost: Offer) -> Offer:
        """Returns a new offer, after one has diverged or was spent in vain.

        Nothing of the lost offer is used again. That includes the residual of earlier rounds, which was part of it.
        """
        reason = DAMAGED if lost.is_damaged else TOO_LARGE if lost.has_diverged else SPENT
        self._drop(head.round + 1, lost.tokens, reason)
        if lost.has_diverged:
            self._steps = Steps.DIVERGED
        elif lost.is_damaged:
            self._steps = Steps.DROPPED
        self.spent_round = 0  # the next steps repeat no batches
        self._budget.restart()
        return await self.next_offer(head)

    async def ended(self, pending: "asyncio.Future[Offer]", offer: Offer | None) -> Offer | None:
        """The offer that the ended round was given, or would have been given; None if there was none."""
        async with self._adding:
            is_there = pending.done() and not pending.cancelled() and pending.exception() is None
        return pending.result() if offer is None and is_there else offer

    def hurry(self) -> None:
        """Asks the trainer for its update now, because the other peers are ready."""
        self._budget.run_out()  # the trainer may not have this round's base yet
        if isinstance(self._state, Asked) and not self._state.update.done():
            self._trainer.finish()

    async def end(
        self, round_number: int, offer: Offer | None, decided: Decided | None, reduction: Reduction | None, tokens: int
    ) -> None:
        """Ends a round: settles this peer's offer, and reports what becomes of steps that were not counted.

        Args:
            decided: the round's outcome; None if nobody can say what the round counted.
            tokens: of the steps since the last update.
        """
        if decided is not None and decided.value.is_empty:
            await self._carry_over(round_number, offer)
            return
        if decided is not None and self._has_counted_earlier(offer, decided):
            if not await self._take_residual_out(round_number, offer):
                self._end_island(round_number, tokens)
                return
        elif offer is not None and decided is not None and decided.roster.is_contributor(self._me):
            await self._settle(offer, decided, reduction)
            self._end_island(round_number, tokens)
            return
        self._missed += 1
        if offer is None:
            self._keep_steps(round_number, tokens, is_known=decided is not None)
        else:
            await self._keep_offer(round_number, offer, is_known=decided is not None)
            self._end_island(round_number, tokens)
        # An idle trainer has no steps that could grow old.
        if self._is_too_old or (self.is_idle and not self.carried_tokens):
            self._missed = 0

    @property
    def run(self) -> Run:
        """The run under the rules in force."""
        return self._rulebook.run

    def _has_counted_earlier(self, offer: Offer | None, decided: Decided) -> bool:
        """Whether a round counted an update that an earlier process of this peer had given."""
        is_other = offer is None or decided.roster.ballot not in offer.ballots
        if not (self._rounds == 1 and is_other and decided.roster.is_contributor(self._me)):
            return False
        return decided.roster.index[self._me] in decided.averaged

    async def _take_residual_out(self, round_number: int, offer: Offer | None) -> bool:
        """Takes the residual out of an offer: an earlier process's update had it, and it must not count twice.

        Returns False if the whole offer is lost.
        """
        fragment = self._fragment(round_number)
        if offer is not None and offer.is_spent:
            self._drop(round_number, offer.tokens - self._carried[fragment], RESTARTED)
            return False
        if offer is not None:
            await self._residual.subtract_from(fragment, offer.x_N)
            offer.tokens -= self._carried[fragment]
        self._forget(round_number)
        return True

    async def _settle(self, offer: Offer, decided: Decided, reduction: Reduction | None) -> None:
        """Settles the offer in a round whose roster has this peer's update."""
        fragment = self._fragment(decided.value.round)
        self._missed = self._carried[fragment] = 0
        if decided.roster.index[self._me] in decided.counted:
            self.counted_round = decided.value.round
        try:
            with self._residual.replacing(fragment) as left:
                is_fit = await settle(self.run, self._me, offer, decided, reduction, left)
        except StateError as error:
            is_fit = True  # nothing of an unfit update is written
            text = f"round {decided.value.round}: what is left over of this peer's update is dropped: {error}"
            self._sink(events.Note(text=text, is_warning=True))
        self._left_out = self._left_out + 1 if decided.has_left_out(self._me) else 0
        if self._left_out >= max_missed_rounds(self.run):
            self._left_out = 0
            self._forget_all()
            self._say(decided.value.round, offer.tokens, TOO_OLD, kept=False)
        if not is_fit:
            self._steps = Steps.DIVERGED
        elif decided.value.is_rejected:
            self._steps = Steps.DROPPED  # later steps began from weights that led nowhere

    async def _carry_over(self, round_number: int, offer: Offer | None) -> None:
        """Keeps an offer past a record without updates. That round has asked for none, so none is late."""
        if self._state is Unasked.ISLAND:
            self._state = Unasked.HANDED_OVER
        if offer is None:
            if round_number == self.spent_round and self._steps is Steps.KEPT:
                self._steps = Steps.DROPPED  # they repeat the batches of the update that was spent
        elif offer.is_spent:
            self._drop(round_number, offer.tokens, SPENT)
        elif await self._is_within(offer.x_N, round_number):
            self._is_carried_over = await self._keep(round_number, offer.x_N, offer.tokens)
        else:
            self._drop(round_number, offer.tokens, TOO_LARGE)
            self._steps = Steps.DIVERGED

    def _keep_steps(self, round_number: int, tokens: int, *, is_known: bool) -> None:
        """Handles a round for which no update was ready: the trainer's steps stay with it, or are dropped."""
        if self._rounds == 1 and not is_known:
            self._forget(round_number)
        if self._state is Unasked.ISLAND:
            self._state = Unasked.HANDED_OVER
        is_old = self._carries and self._is_too_old
        # One step may outlast many rounds. It stays too old until the trainer has heard so.
        is_old |= self._carries and self._steps is Steps.DROPPED
        is_spent = round_number == self.spent_round  # the steps repeat the batches of an update that was spent
        if self._steps is not Steps.DIVERGED:
            self._steps = Steps.KEPT if self._carries and not (is_old or is_spent) else Steps.DROPPED
        if is_old and self.carried_tokens:
            tokens += self.carried_tokens
            self._forget_all()
        self._say(round_number, tokens, TOO_OLD if is_old else NOT_READY, kept=self._steps is Steps.KEPT)

    async def _keep_offer(self, round_number: int, offer: Offer, *, is_known: bool) -> None:
        """Handles an offer that the round has not counted: all of it goes into the residual, or is dropped."""
        if offer.is_spent:
            self._drop(round_number, offer.tokens, SPENT)
        elif not is_known and (offer.ballots or self._rounds == 1):
            self._drop(round_number, offer.tokens, UNKNOWN)  # another peer may have counted it
        elif not await self._is_within(offer.x_N, round_number):
            self._drop(round_number, offer.tokens, TOO_LARGE)
            self._steps = Steps.DIVERGED
        elif not self._carries:
            self._say(round_number, offer.tokens, NOT_IN_ROSTER, kept=False)
        elif self._is_too_old:
            self._drop(round_number, offer.tokens, TOO_OLD)
        elif await self._keep(round_number, offer.x_N, offer.tokens):
            self._say(
                round_number, offer.tokens, PARTITIONED if self._state is Unasked.ISLAND else NOT_IN_ROSTER, kept=True
            )

    async def _keep(self, round_number: int, x_F: Readable, tokens: int) -> bool:
        """Makes whole updates the residual of a round's fragment. False if the disk refuses, and they are dropped."""
        try:
            await self._residual.keep(self._fragment(round_number), x_F)
        except StateError:
            self._drop(round_number, tokens, DISK_FULL)
            return False
        self._carried[self._fragment(round_number)] = tokens
        return True

    def _end_island(self, round_number: int, tokens: int) -> None:
        """Reports what becomes of steps that were made beside an offer while no round could come."""
        if self._state is Unasked.ISLAND:
            self._state = Unasked.HANDED_OVER
            if self._steps is Steps.KEPT and not self._carries:
                self._steps = Steps.DROPPED
            self._say(round_number, tokens, PARTITIONED, kept=self._steps is Steps.KEPT)

    def drop_all(self, round_number: int, tokens: int) -> None:
        """Drops all uncounted steps: the head has jumped far from the base that they were made on."""
        if not self._budget.is_open_ended:
            return  # they are few, and `training.late` decides
        self._say(round_number, max(tokens, self.carried_tokens), TOO_OLD, kept=False)
        self._forget_all()
        self._missed = 0
        if self._steps is Steps.KEPT:
            self._steps = Steps.DROPPED

    def give_up(self, round_number: int, tokens: int) -> None:
        """Drops all that the trainer has made, and its optimizer's state: founders have taken their bases back."""
        if tokens := max(tokens, self.carried_tokens):
            self._say(round_number, tokens, TAKEN_BACK, kept=False)
        self._forget_all()
        self._missed = self._left_out = self._carried_before = self.spent_round = self.counted_round = 0
        self._steps = Steps.DIVERGED
        if self._state is Unasked.ISLAND:
            self._state = Unasked.HANDED_OVER

    def leave(self, round_number: int, tokens: int) -> None:
        """Reports late steps that are lost because this peer stops."""
        if tokens and (self._state is Unasked.ISLAND or self._missed):
            self._say(round_number, tokens, LEFT, kept=False)

    @property
    def carried_tokens(self) -> int:
        """Tokens of whole updates in the residual."""
        return self._carried_before + self._carried.total()

    def carried_into(self, round_number: int) -> int:
        """Tokens of the whole updates that go into this peer's offer for a round."""
        return self._carried[self._fragment(round_number)]

    def _fragment(self, round_number: int) -> int:
        return self.run.fragments.of_round(round_number)

    def _forget(self, round_number: int) -> None:
        self._residual.forget(self._fragment(round_number))
        self._carried[self._fragment(round_number)] = 0

    def _forget_all(self) -> None:
        for fragment in range(self.run.fragments.count):
            self._residual.forget(fragment)
        self._carried.clear()

    @property
    def _is_too_old(self) -> bool:
        return self._missed >= max_missed_rounds(self.run)

    @property
    def _carries(self) -> bool:
        return self.run.charter.training.late == "carry"

    async def _is_within(self, update_F: Readable, round_number: int) -> bool:
        """Whether the gate would let an update out. An update that is too large would spoil the residual."""
        run = self.run.of_round(round_number)
        return await threads.largest_rms_async(update_F, run.grid) <= run.charter.reduce.max_rms

    def _drop(self, round_number: int, tokens: int, reason: str) -> None:
        self._forget(round_number)
        self._say(round_number, tokens, reason, kept=False)

    def _say(self, round_number: int, tokens: int, reason: str, *, kept: bool) -> None:
        self._sink(events.UpdateLate(round=round_number, tokens=tokens, kept=kept, reason=reason))
