"""The loop that takes a peer from one round to the next.

For each round, `RoundLoop` gives the trainer its work, calls `run_round`, catches up if other peers are ahead, and then
saves and reports the outcome. `TrainerRounds` is the trainer as a round sees it. `TrafficReporter` and `LossAlarm` turn
the outcome of a round into events.

The *head* is the last committed state, and the *open round* is the one after it. An *offer* is the trainer's update for
that round plus the *residual*, which holds whatever earlier rounds did not transmit. Under secure aggregation, an
update is *spent* once this peer has revealed its own mask (self-mask) so that a sum could be decoded. It must then
never enter a second sum, because the difference between the two sums could expose it.
"""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import asdict, dataclass, field
from functools import partial

from swarm import events
from swarm.chain.held_out import Curve, curve_at
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.chain.verdicts import Standing
from swarm.identity.peer_id import PeerId
from swarm.net import tasks
from swarm.net.audited import DIRECTORY, is_service
from swarm.node.chain_switch import ChainSwitch
from swarm.node.chain_sync import ChainSync, wait_for_slower_peers
from swarm.node.discovery.presence import Presence
from swarm.node.training.interface import Trainer
from swarm.node.training.messages import Account
from swarm.node.training.round_length import is_round_over
from swarm.node.training.update_states import SPENT, TOO_OLD, max_missed_rounds
from swarm.node.training.updates import UpdateTracker
from swarm.round import handover
from swarm.round.context import Context
from swarm.round.outcome import HeldOutScore, NoTrainer, Offer, TrainerLink
from swarm.round.polling import read_documents, watch_leader
from swarm.round.round import Behind, run_round
from swarm.round.scorer import Scorer
from swarm.sovereignty.ledger import Ledger
from swarm.storage.checkpoints import Checkpoints
from swarm.storage.head import Head
from swarm.storage.history import History
from swarm.storage.residual import Residual, SavedResidual
from swarm.storage.stored_chain import Archive
from swarm.sync.state_server import StateServer

MAX_REPORTED_RECIPIENTS = 64
"""The number of recipients that one event lists. In a larger swarm, only the ledger has the rest."""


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
            left: The residual that an earlier process of this peer has saved.
            state_server: Serves this peer's state to newcomers, and knows when it last did so.
        """
        self._ctx = ctx
        self._presence = presence
        self._checkpoints = checkpoints
        self._state_server = state_server

        spent_round = ctx.aggregator.masks.spent_before
        saved = _discard_if_unusable(ctx, saved, spent_round)
        self._residual = saved.residual
        self._residual.statistics = ctx.run.charter.model.statistics
        self.updates = UpdateTracker(
            ctx.replica.rulebook, ctx.me, trainer, saved.residual, ctx.sink, saved.carried_tokens
        )
        # On an unchanged base, the trainer could make the spent update again, so the open round counts as spent too.
        self.updates.set_spent_round(ctx.round if _is_base_unchanged_since(ctx, spent_round) else spent_round)

        self.scorer = Scorer(trainer.score)
        self.held_out: HeldOutScore | None = None
        self.pending: asyncio.Future[Offer] = asyncio.get_running_loop().create_future()
        """The offer that the trainer is working on for the open round."""
        self._round = 0

    async def begin(self) -> None:
        """Set the trainer to work on the open round."""
        ctx = self._ctx
        last = ctx.replica.archive.committed(ctx.head.round)
        last_roster = None if last is None else last.roster
        self.updates.begin(ctx.head, last_roster, ctx.due.left_s)
        self._presence.mine.tokens = 0
        self._announce_training()

        await self.save()
        self._round = ctx.round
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
        await self.updates.end(self._round, offer, decided, ctx.aggregator.reduction, mine.tokens)

        missed_rounds = ctx.head.round - self._round
        if not 0 <= missed_rounds < max_missed_rounds(ctx.run):
            self.updates.drop_after_head_jump(ctx.head.round, mine.tokens)

    async def save(self) -> None:
        """Hand the head and the residual to the checkpoint writer."""
        await self._checkpoints.keep(self._ctx.head, self._residual, self.updates.carried_tokens)

    def account(self) -> Account:
        """Return the last round that counted an update, the tokens still to be sent, and how long a round may take."""
        ctx = self._ctx
        # The update has to go out, and the results have to come back.
        transfer_s = 2 * ctx.run.vector_transfer_s
        limit_s = handover.handover_limit_s(ctx.run) + transfer_s
        return Account(self.updates.counted_round, self.updates.carried_into(ctx.round), limit_s)

    def scored(self, round_number: int, loss: float) -> None:
        """Store the trainer's loss for a base on the run's held-out text, which the next join requests will report."""
        if round_number <= self._ctx.head.round:
            self.held_out = HeldOutScore(self._ctx.voter_set.term, round_number, loss)

    def check_token_target(self) -> None:
        """End the inner steps early if other peers' announcements show that the round has reached its tokens."""
        ctx = self._ctx
        target = ctx.run.charter.training.target_tokens
        if is_round_over(target, ctx.round, ctx.voter_set.peers, self._presence.known, ctx.peer.wall_clock()):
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
        is_sent = self.updates.keep_training()
        if is_sent:
            self._presence.mine.tokens = 0
        return is_sent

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

        # `trainer_returned_s` is set when an idle trainer resumes. It stops counting as idle once it delivers new
        # steps.
        peer = self._ctx.peer
        if peer.trainer_returned_s is not None and offer.tokens > self.updates.carried_tokens:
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


@dataclass
class RoundLoop:
    """The loop that runs rounds until this peer's last one, or the run's."""

    ctx: Context
    presence: Presence
    sync: ChainSync
    switch: ChainSwitch
    checkpoints: Checkpoints
    state_server: StateServer
    """Serves this peer's state to peers that are catching up."""
    history: History | None
    """Keeps older checkpoints on an auxiliary peer, or is None if only the newest ones are kept."""
    training: TrainerRounds | None = None
    _reported_voters: frozenset[PeerId] = frozenset()
    _reported_standings: dict[PeerId, Standing] = field(default_factory=dict[PeerId, Standing])

    def __post_init__(self) -> None:
        self._alarm = LossAlarm(self.ctx.run.genesis, self.ctx.replica.archive, self.ctx.sink)

    async def assist(self, on_round_end: Callable[[], None]) -> None:
        """Take part in rounds as an auxiliary peer."""
        ctx = self.ctx
        ctx.peer.become_auxiliary()
        while self._has_rounds_left:
            read_documents(ctx)
            self.presence.set_phase("auxiliary")
            await self.checkpoints.queue_head_if_due(ctx.head)
            if self.history is not None and self.history.is_due(ctx.head.round):
                self.checkpoints.queue_head(ctx.head)

            await self._advance(NoTrainer())
            on_round_end()

    async def train(self, trainer: Trainer, on_round_end: Callable[[], None]) -> None:
        """Take part in rounds with a trainer's updates."""
        ctx = self.ctx
        saved = await self.checkpoints.restore_residual(ctx.head)
        training = TrainerRounds(ctx, trainer, saved, self.presence, self.checkpoints, self.state_server)
        self.training = training
        self._drop_work_after_rollback(training)

        while self._has_rounds_left:
            read_documents(ctx)
            await training.begin()
            try:
                submitted = await self._advance(training, trainer.pause)
                offer = await training.updates.collect_offer(training.pending, submitted)
            finally:
                training.pending.cancel()

            was_rolled_back = self._drop_work_after_rollback(training)
            if not was_rolled_back:
                await training.end(offer)
            on_round_end()
        await training.save()

    def _drop_work_after_rollback(self, training: TrainerRounds) -> bool:
        """Discard the trainer's work if the founders have rolled back its base, and return whether they have."""
        if not self.switch.has_rolled_back:
            return False
        self.switch.has_rolled_back = False
        training.updates.drop_after_rollback(self.ctx.head.round, self.presence.mine.tokens)
        return True

    async def _advance(self, trainer: TrainerLink, pause_trainer: Callable[[], None] = lambda: None) -> Offer | None:
        """Run the open round or catch up, until the head has moved. Return the offer that went into the round."""
        ctx = self.ctx
        if ctx.voter_set.voters != self._reported_voters:
            self._reported_voters = ctx.voter_set.voters
            ctx.sink(events.VotersChanged(round=ctx.round, voters=tuple(sorted(self._reported_voters))))
            self.presence.roles_changed()
        self._alarm.update(ctx.head)
        await ctx.replica.store.chunks.trim(ctx.run.fragments, ctx.run.outer_optimizer.vectors)

        outcome = await run_round(ctx, trainer)
        # `Behind` only means that other peers claim to be ahead. The inner steps continue until records prove it.
        while isinstance(outcome, Behind):
            needs_new_base = await self.sync.follow(ctx, self.switch, pause_trainer)
            if needs_new_base:
                break
            ctx.inbox.doubt_claims()
            outcome = await run_round(ctx, trainer)

        self._alarm.update(ctx.head)  # This cannot wait for the next round, because this may be the last one.
        self._report_standings()
        return outcome.offer

    def _report_standings(self) -> None:
        """Report changes of a peer's standing, which is whether it has passed or failed its spot checks.

        An auxiliary peer reports those of all peers, and any other peer only its own.
        """
        ctx = self.ctx
        if not ctx.run.charter.weights.audited:
            return
        last = ctx.replica.archive.committed(ctx.head.round)
        if last is None:
            return

        for peer, standing in last.roster.standing.items():
            is_new = standing is not Standing.UNCHECKED and self._reported_standings.get(peer) is not standing
            if is_new and (ctx.peer.is_auxiliary or peer == ctx.me):
                self._reported_standings[peer] = standing
                ctx.sink(events.AuditVerdict(round=ctx.head.round, peer=peer, has_passed=standing is Standing.CHECKED))

    @property
    def _has_rounds_left(self) -> bool:
        ctx = self.ctx
        if ctx.last_round is not None and ctx.head.round >= ctx.last_round:
            return False
        return not handover.is_over(ctx)


@dataclass
class TrafficReporter:
    """Reports the ledger's byte counts as a `BytesOut` event after each round."""

    ledger: Ledger
    region: str
    """This peer's region."""
    sink: events.Sink
    _regions: dict[PeerId, str] = field(default_factory=dict[PeerId, str])
    """The region of every peer seen so far. Peers that have left remain, because the bytes sent to them still count."""

    def report(self, round_number: int, presence: Presence, last: Decided | None) -> None:
        """Report the bytes sent up to the end of a round: by kind, by recipient, and within or outside the region."""
        self._regions.update({peer: entry.region for peer, entry in presence.known.items()})
        if last is not None:
            self._regions.update(last.roster.regions)

        recipients = [
            events.SentTo(peer=peer, region=self._regions.get(PeerId(peer), ""), bytes=count)
            for peer, count in self.ledger.sent_to.most_common()
            if peer != DIRECTORY and not is_service(peer)
        ]
        # A recipient whose region is unknown counts on neither side.
        inside_bytes = sum(recipient.bytes for recipient in recipients if recipient.region == self.region)
        across_bytes = sum(recipient.bytes for recipient in recipients if recipient.region not in ("", self.region))
        self.sink(
            events.BytesOut(
                round=round_number,
                by_kind={kind.value: count for kind, count in self.ledger.totals.items()},
                peers=presence.total if presence.is_sampled else len(presence.known),
                sent_to=tuple(recipients[:MAX_REPORTED_RECIPIENTS]),
                inside_bytes=inside_bytes,
                across_bytes=across_bytes,
            )
        )


class LossAlarm:
    """Reports when the held-out loss jumps, stalls or recovers, and the final loss (see `swarm.chain.held_out`)."""

    def __init__(self, run: Run, archive: Archive, sink: events.Sink) -> None:
        self._run = run
        self._archive = archive
        self._sink = sink
        self._curve = Curve()
        self._last_digest = b""
        """The digest of the last record in the curve."""

    def update(self, head: Head) -> None:
        """Bring the curve up to the head and report what has changed. Call this whenever the head moves either way."""
        if not self._run.charter.data.corpora or head.record_digest == self._last_digest:
            return

        previous = self._curve
        last = self._archive.committed(head.round)
        if last is not None and last.value.previous == self._last_digest:
            self._curve = previous.after(last.roster)
        else:
            # The head has skipped rounds or moved to another chain, so the curve has to be rebuilt.
            self._curve = curve_at(self._archive.roster, head.round)
        self._last_digest = head.record_digest

        self._report_alarms(previous, head.round)
        is_finished = 0 < head.rules.last_round <= head.round
        if is_finished and self._curve.recent:
            self._report_final_loss(head)

    def _report_alarms(self, previous: Curve, round_number: int) -> None:
        curve = self._curve
        has_stall_ended = previous.stall and not curve.stall
        if curve.jump is None and (previous.jump or has_stall_ended):
            self._sink(events.LossRecovered(round=round_number))

        for event_type, old_alarm, alarm in (
            (events.LossJumped, previous.jump, curve.jump),
            (events.LossStalled, previous.stall, curve.stall),
        ):
            if alarm is not None and (old_alarm is None or old_alarm.good_round != alarm.good_round):
                self._sink(event_type(**asdict(alarm)))

    def _report_final_loss(self, head: Head) -> None:
        curve = self._curve
        # The last score is the final model's only if the state has not changed since the round that was scored.
        following = self._archive.committed(curve.round + 1)
        is_final = following is not None and following.value.base_digest == head.state_digest
        loss = curve.recent[-1][1]
        self._sink(events.FinalLoss(round=curve.round, loss=loss, is_final=is_final, better=curve.better))
