"""Connects a peer's trainer to its rounds, and announces to other peers how far that trainer has got.

`RoundLoop` (`round_loop.py`) calls `TrainerRounds` before and after each round, and the round itself asks it for the
*offer*. That is the trainer's update plus the *residual*, which holds whatever earlier rounds did not transmit.
`UpdateTracker` (`training/updates.py`) computes both. The *open round* is the one after the last committed state.

Under secure aggregation, an update is *spent* once this peer has revealed its own mask so that a sum could be decoded.
It must then never enter a second sum, because the difference between the two sums could expose it.
"""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial

from swarm import events
from swarm.net import tasks
from swarm.node.discovery.presence import Presence
from swarm.node.training.interface import Trainer
from swarm.node.training.lone_peer import wait_for_slower_peers
from swarm.node.training.messages import Account
from swarm.node.training.round_length import is_round_over
from swarm.node.training.update_states import SPENT, TOO_OLD, max_missed_rounds
from swarm.node.training.updates import UpdateTracker
from swarm.round.context import Context
from swarm.round.monitoring.polling import watch_leader
from swarm.round.outcome import HeldOutScore, Offer
from swarm.round.timing import handover
from swarm.round.votes.scorer import Scorer
from swarm.storage.checkpoints import Checkpoints
from swarm.storage.head import Head
from swarm.storage.residual import Residual, SavedResidual
from swarm.sync.state_server import StateServer


class TrainerRounds:
    """A trainer's side of the rounds, which implements `TrainerLink`. In each round, call `begin` and then `end`."""

    def __init__(
        self,
        ctx: Context,
        trainer: Trainer,
        saved: SavedResidual,
        presence: Presence,
        checkpoints: Checkpoints,
        state_server: StateServer,
    ) -> None:
        """Connect a trainer to the rounds.

        Args:
            saved: The residual that an earlier process of this peer has saved.
            state_server: Serves this peer's state to newcomers.
        """
        self._ctx = ctx
        self._trainer = trainer
        self._presence = presence
        self._checkpoints = checkpoints
        self._state_server = state_server

        spent_round = ctx.aggregator.masks.spent_before
        saved = _discard_if_unusable(ctx, saved, spent_round)
        self._residual = saved.residual
        self._residual.statistics = ctx.run.charter.model.statistics
        self.updates = UpdateTracker(
            ctx.replica.rulebook, ctx.me, trainer, saved.residual, self._report, saved.carried_tokens
        )
        # On an unchanged base, the trainer could make the spent update again, so the open round counts as spent too.
        self.updates.set_spent_round(ctx.round if _is_base_unchanged_since(ctx, spent_round) else spent_round)

        self.scorer = Scorer(trainer.score)
        self.held_out: HeldOutScore | None = None
        """The trainer's latest loss on the run's held-out text."""
        self.pending: asyncio.Future[Offer] = asyncio.get_running_loop().create_future()
        """The offer that the trainer is working on for the open round."""
        self._round = 0

    async def begin(self) -> None:
        """Set the trainer to work on the open round, or stop it if the run rests."""
        ctx = self._ctx
        last = ctx.replica.archive.committed(ctx.head.round)
        last_roster = None if last is None else last.roster
        self.updates.begin_round(ctx.head, last_roster, ctx.due.left_s)
        self._presence.mine.tokens = 0
        self._announce_training()

        await self.save()
        self._round = ctx.round
        if ctx.peer.is_resting:
            self._trainer.pause()
            self.pending = asyncio.get_running_loop().create_future()  # no offer comes in this round
        else:
            self._request_offer(self.updates.next_offer)

    async def end(self, offer: Offer | None) -> None:
        """Update the residual according to whether the round's record counted the offer.

        The trainer's steps are dropped if the head has moved back, or too many rounds ahead of their base.
        """
        ctx = self._ctx
        mine = self._presence.mine
        if handover.is_scoring(ctx):
            # While the final model is being scored, others would mistake the last round's "ready" for a score.
            self._announce_training()

        decided = ctx.replica.archive.committed(self._round)
        await self.updates.end_round(self._round, offer, decided, ctx.aggregator.reduction, mine.tokens)

        missed_rounds = ctx.head.round - self._round
        if not 0 <= missed_rounds < max_missed_rounds(ctx.run):
            self.updates.drop_after_head_jump(ctx.head.round, mine.tokens)

    async def save(self) -> None:
        """Hand the head and the residual to the checkpoint writer."""
        await self._checkpoints.keep(self._ctx.head, self._residual, self.updates.carried_tokens)

    def account(self) -> Account:
        """Return what the trainer is told with each base about its earlier updates and about the open round."""
        ctx = self._ctx
        # The update has to go out, and the results have to come back.
        transfer_s = 2 * ctx.run.vector_transfer_s
        training = ctx.run.charter.training
        max_extension_s = training.longest_round_s - training.round_seconds
        limit_s = handover.handover_limit_s(ctx.run) + max_extension_s + transfer_s
        return Account(
            counted_round=self.updates.counted_round,
            carried_tokens=self.updates.carried_into(ctx.round),
            round_limit_s=limit_s,
            min_steps=self.updates.min_steps(ctx.round),
            is_last_update=_takes_last_update(ctx),
        )

    def note_held_back(self, round_number: int) -> None:
        """Note that the trainer's update is due but too short for a secure sum, so that no attempt waits for it."""
        ctx = self._ctx
        if round_number == ctx.round:
            self.updates.note_held_back(round_number)
            ctx.open_round.note_held_back()
            ctx.inbox.changed.fire()

    def scored(self, round_number: int, loss: float) -> None:
        """Store the trainer's loss for a base on the run's held-out text, which the next join requests will report."""
        if round_number <= self._ctx.head.round:
            self.held_out = HeldOutScore(self._ctx.voter_set.term, round_number, loss)

    def check_token_target(self) -> None:
        """End the inner steps early if other peers' announcements show that the round has reached its tokens."""
        ctx = self._ctx
        target = ctx.run.charter.training.target_tokens
        announced = self._presence.known
        now_s = ctx.peer.wall_clock()
        if is_round_over(target, ctx.round, ctx.voter_set.peers, announced, now_s, bounds_claims=ctx.run.bounds_claims):
            self.hurry()

    @property
    def offer(self) -> Offer | None:
        """The offer for the open round, or None if the trainer is still working on it."""
        return self.pending.result() if self.pending.done() else None

    async def until_offer(self) -> None:
        """Wait until the offer for the open round is ready."""
        await tasks.wait_until_done(self.pending)

    def hurry(self) -> None:
        """Ask the trainer to hand over its update as soon as it can."""
        self.updates.hurry()

    def keep_training(self) -> bool:
        """Let the trainer continue although the round has not ended, and return whether it was told to."""
        if self._ctx.peer.is_resting:
            return False
        is_continuing = self.updates.keep_training()
        if is_continuing:
            self._presence.mine.tokens = 0
        return is_continuing

    def start_over(self) -> None:
        """Discard the current offer, and have the trainer make another one for the same round."""
        self._request_offer(partial(self.updates.replace_offer, lost=self.pending.result()))
        self._announce_training()

    def set_idle(self, *, is_idle: bool) -> None:
        """Note that the trainer has stopped or resumed its steps.

        From the end of its steps until its next update, this peer takes part like an auxiliary one.
        """
        ctx = self._ctx
        has_become_idle = ctx.peer.note_trainer_idle(is_idle=is_idle)
        if has_become_idle:
            self.updates.set_idle(is_idle=True)
            ctx.peer.in_background(watch_leader(ctx))
            if self._presence.mine.phase == "training":
                self._announce_training()
        ctx.inbox.changed.fire()

    def _report(self, event: events.AnyEvent) -> None:
        """Pass on an event of the tracker. A resting peer owes no update, so it reports only steps that it loses."""
        if self._ctx.peer.is_resting and isinstance(event, events.UpdateLate) and (event.kept or not event.tokens):
            return
        self._ctx.sink(event)

    def _announce_training(self) -> None:
        self._presence.set_phase("training" if self._ctx.peer.makes_steps else "auxiliary")

    def _request_offer(self, make_offer: Callable[[Head], Coroutine[None, None, Offer]]) -> None:
        """Start making an offer from the current head in the background, as `pending`."""
        # The round may commit, and release the head, before the trainer has received its base.
        head = self._ctx.head.pin()
        self.pending = asyncio.ensure_future(self._make_and_announce(make_offer, head))
        self.pending.add_done_callback(lambda _: head.release())

    async def _make_and_announce(self, make_offer: Callable[[Head], Coroutine[None, None, Offer]], head: Head) -> Offer:
        offer = await make_offer(head)

        # A trainer that was idle and has resumed stops counting as idle once it delivers new steps.
        peer = self._ctx.peer
        has_resumed = peer.trainer_returned_s is not None
        if has_resumed and offer.tokens > self.updates.carried_into(head.round + 1):
            peer.end_idleness()
            self.updates.set_idle(is_idle=False)
        await wait_for_slower_peers(self._ctx, self._state_server.last_sent_s)

        self._presence.mine.tokens = offer.tokens
        self._presence.mine.privacy = None if offer.receipt is None else offer.receipt.spent
        has_score = self.held_out is not None and self.held_out.round == head.round
        # The last round of a run may only score the final model. There, "ready" means that this peer has its score.
        if handover.is_scoring(self._ctx) and not has_score:
            self._presence.set_phase("auxiliary")
        else:
            self._presence.set_phase("ready")
        return offer


def _takes_last_update(ctx: Context) -> bool:
    """Return whether this peer or the run ends after the open round, or only scores the final model then."""
    rules = ctx.head.rules
    return ctx.round in (ctx.last_round, rules.last_round, rules.scoring_round - 1)


def _discard_if_unusable(ctx: Context, saved: SavedResidual, spent_round: int) -> SavedResidual:
    """Return the saved residual, or an empty one if the saved one is too old or must not be sent again."""
    # A residual that was in a secure sum which may have been unmasked must never enter a second one.
    is_spent = spent_round > saved.round
    is_too_old = saved.carried_tokens and ctx.head.round - saved.round >= max_missed_rounds(ctx.run)
    if not is_spent and not is_too_old:
        return saved

    if saved.carried_tokens:
        reason = SPENT if is_spent else TOO_OLD
        ctx.sink(events.UpdateLate(round=ctx.round, tokens=saved.carried_tokens, kept=False, reason=reason))
    return SavedResidual(Residual(ctx.run.fragments, ctx.replica.store.chunks))


def _is_base_unchanged_since(ctx: Context, first_round: int) -> bool:
    """Return whether no round since `first_round`, inclusive, has changed the part of the model that it averaged.

    Rounds take the model's fragments in turn, so only every `fragments.count`-th record concerns that part.
    """
    if not 0 < first_round <= ctx.round:
        return False
    for round_number in range(first_round, ctx.round, ctx.run.fragments.count):
        decided = ctx.replica.archive.committed(round_number)
        if decided is None or not decided.value.keeps_base:
            return False
    return True
