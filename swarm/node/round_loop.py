"""Takes a peer from round to round: gives its trainer work, runs the round, catches up, saves and reports."""

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import asdict, dataclass, field
from functools import partial

from swarm import events
from swarm.chain.held_out import Curve, curve_at
from swarm.chain.participant import Standing
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import tasks
from swarm.net.audited import DIRECTORY, is_service
from swarm.node.chain_switch import ChainSwitch
from swarm.node.chain_sync import ChainSync, wait_for_slower_peers
from swarm.node.discovery.presence import Presence
from swarm.node.training.interface import Trainer
from swarm.node.training.messages import Account
from swarm.node.training.round_length import is_round_over
from swarm.node.training.update_states import SPENT, TOO_OLD
from swarm.node.training.updates import UpdateTracker, max_missed_rounds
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
from swarm.storage.residual import LeftOver, Residual
from swarm.storage.stored_chain import Archive
from swarm.sync.donor import StateServer

MAX_REPORTED_RECIPIENTS = 64
"""Recipients listed in one event; in a larger swarm the ledger has the rest."""


class TrainerRounds:
    """The rounds' link to a trainer (`TrainerLink`). In each round call `begin`, then `end`."""

    def __init__(
        self,
        ctx: Context,
        trainer: Trainer,
        left: LeftOver,
        presence: Presence,
        checkpoints: Checkpoints,
        donor: StateServer,
    ) -> None:
        """`left` is the residual that an earlier process has saved."""
        self._ctx, self._presence, self._checkpoints, self._donor = ctx, presence, checkpoints, donor
        spent_round = ctx.aggregator.masks.spent_before
        is_spent = spent_round > left.round  # the residual was in a secure sum that may have been opened
        if is_spent or (left.carried_tokens and ctx.head.round - left.round >= max_missed_rounds(ctx.run)):
            if left.carried_tokens:
                reason = SPENT if is_spent else TOO_OLD
                ctx.sink(events.UpdateLate(round=ctx.round, tokens=left.carried_tokens, kept=False, reason=reason))
            left = LeftOver(Residual(ctx.run.fragments, ctx.replica.store.chunks))
        self._residual = left.residual
        self._residual.statistics = ctx.run.charter.model.statistics
        self.updates = UpdateTracker(
            ctx.replica.rulebook, ctx.me, trainer, left.residual, ctx.sink, left.carried_tokens
        )
        # If the spent round's fragment has had only empty or rejected records since, the trainer may repeat its update.
        since = map(ctx.replica.archive.committed, range(spent_round, ctx.round, ctx.run.fragments.count))
        is_same = 0 < spent_round <= ctx.round and all(each is not None and each.value.keeps_base for each in since)
        self.updates.spent_round = ctx.round if is_same else spent_round
        self.scorer = Scorer(trainer.score)
        self.held_out: HeldOutScore | None = None
        self.pending: asyncio.Future[Offer] = asyncio.get_running_loop().create_future()
        self._round = 0

    async def begin(self) -> None:
        """Sets the trainer to work for the open round."""
        ctx = self._ctx
        last = ctx.replica.archive.committed(ctx.head.round)
        self.updates.begin(ctx.head, None if last is None else last.roster, ctx.due.left_s)
        self._presence.mine.tokens = 0
        self._announce_training()
        await self.save()
        self._round = ctx.round
        self._bring(self.updates.next_offer)

    async def end(self, offer: Offer | None) -> None:
        """Settles the offer by the record of its round, or drops the steps if the head has jumped far."""
        ctx, mine = self._ctx, self._presence.mine
        if handover.is_scoring(ctx):
            self._announce_training()  # the last round's "ready" would pass for a score
        decided = ctx.replica.archive.committed(self._round)
        await self.updates.end(self._round, offer, decided, ctx.aggregator.reduction, mine.tokens)
        if not 0 <= ctx.head.round - self._round < max_missed_rounds(ctx.run):
            self.updates.drop_all(ctx.head.round, mine.tokens)

    async def save(self) -> None:
        await self._checkpoints.keep(self._ctx.head, self._residual, self.updates.carried_tokens)

    def account(self) -> Account:
        """Says what has become of the trainer's updates."""
        ctx, updates = self._ctx, self.updates
        limit_s = (
            handover.handover_limit_s(ctx.run) + 2 * ctx.run.vector_s
        )  # the update goes out, and the results come back
        return Account(updates.counted_round, updates.carried_into(ctx.round), limit_s)

    def scored(self, round_number: int, loss: float) -> None:
        """Takes the trainer's loss of a base on the run's held-out text, for the next joins."""
        if round_number <= self._ctx.head.round:
            self.held_out = HeldOutScore(self._ctx.voter_set.term, round_number, loss)

    def check_token_target(self) -> None:
        """Ends the inner steps, whatever their plan, when other peers say that the round has its tokens."""
        ctx = self._ctx
        target = ctx.run.charter.training.target_tokens
        if is_round_over(target, ctx.round, ctx.voter_set.peers, self._presence.known, ctx.peer.wall_clock()):
            self.hurry()

    @property
    def offer(self) -> Offer | None:
        return self.pending.result() if self.pending.done() else None

    async def until_offer(self) -> None:
        await tasks.wait_until_done(self.pending)

    def hurry(self) -> None:
        self.updates.hurry()

    def keep_training(self) -> bool:
        is_sent = self.updates.keep_training()
        if is_sent:
            self._presence.mine.tokens = 0
        return is_sent

    def start_over(self) -> None:
        self._bring(partial(self.updates.replace_offer, lost=self.pending.result()))
        self._announce_training()

    def set_idle(self, *, is_idle: bool) -> None:
        """From the end of the trainer's steps until its next update, this peer takes part like an auxiliary one."""
        ctx = self._ctx
        ctx.peer.back_s = monotonic_s() if ctx.peer.is_idle and not is_idle else None
        if is_idle and not ctx.peer.is_idle:
            ctx.peer.is_idle = self.updates.is_idle = True
            ctx.peer.in_background(watch_leader(ctx))
            if self._presence.mine.phase == "training":
                self._announce_training()
        ctx.inbox.changed.fire()

    def _announce_training(self) -> None:
        self._presence.enter("training" if self._ctx.peer.makes_steps else "auxiliary")

    def _bring(self, bring: Callable[[Head], Coroutine[None, None, Offer]]) -> None:
        head = self._ctx.head.pin()  # the round may commit before the trainer has got its base
        self.pending = asyncio.ensure_future(self._announced(bring, head))
        self.pending.add_done_callback(lambda _: head.release())

    async def _announced(self, bring: Callable[[Head], Coroutine[None, None, Offer]], head: Head) -> Offer:
        offer = await bring(head)
        if (peer := self._ctx.peer).back_s is not None and offer.tokens > self.updates.carried_tokens:
            peer.back_s, peer.is_idle, self.updates.is_idle = None, False, False
        await wait_for_slower_peers(self._ctx, self._donor.gave_s)
        self._presence.mine.tokens = offer.tokens
        self._presence.mine.privacy = None if offer.receipt is None else offer.receipt.spent
        has_score = self.held_out is not None and self.held_out.round == head.round
        self._presence.enter("auxiliary" if handover.is_scoring(self._ctx) and not has_score else "ready")
        return offer


@dataclass
class RoundLoop:
    """Runs rounds until the peer's last one, or the run's."""

    ctx: Context
    presence: Presence
    sync: ChainSync
    switch: ChainSwitch
    checkpoints: Checkpoints
    donor: StateServer
    history: History | None
    training: TrainerRounds | None = None
    _voters: frozenset[PeerId] = frozenset()
    _standings: dict[PeerId, Standing] = field(default_factory=dict[PeerId, Standing])

    def __post_init__(self) -> None:
        self._alarm = LossAlarm(self.ctx.run.genesis, self.ctx.replica.archive, self.ctx.sink)

    async def assist(self, ended: Callable[[], None]) -> None:
        """Takes part as an auxiliary peer, and calls `ended` after each round."""
        ctx = self.ctx
        ctx.peer.is_auxiliary = True
        while self._goes_on:
            read_documents(ctx)
            self.presence.enter("auxiliary")
            await self.checkpoints.keep_head(ctx.head)
            if self.history is not None and self.history.is_due(ctx.head.round):
                self.checkpoints.keep_state(ctx.head)
            await self._round(NoTrainer())
            ended()

    async def train(self, trainer: Trainer, ended: Callable[[], None]) -> None:
        """Takes part with a trainer, and calls `ended` after each round."""
        ctx = self.ctx
        left = await self.checkpoints.left_over_at(ctx.head)
        training = self.training = TrainerRounds(ctx, trainer, left, self.presence, self.checkpoints, self.donor)
        self._drop_if_taken_back(training)
        while self._goes_on:
            read_documents(ctx)
            await training.begin()
            try:
                given = await self._round(training, trainer.pause)
                offer = await training.updates.ended(training.pending, given)
            finally:
                training.pending.cancel()
            if not self._drop_if_taken_back(training):
                await training.end(offer)
            ended()
        await training.save()

    def _drop_if_taken_back(self, training: TrainerRounds) -> bool:
        has_gone_back, self.switch.has_rolled_back = self.switch.has_rolled_back, False
        if has_gone_back:
            training.updates.give_up(self.ctx.head.round, self.presence.mine.tokens)
        return has_gone_back

    async def _round(self, trainer: TrainerLink, pause_trainer: Callable[[], None] = lambda: None) -> Offer | None:
        """Returns when the head has moved, with the offer that the open round was given."""
        ctx = self.ctx
        if ctx.voter_set.voters != self._voters:
            self._voters = ctx.voter_set.voters
            ctx.sink(events.VotersChanged(round=ctx.round, voters=tuple(sorted(self._voters))))
            self.presence.roles_changed()
        self._alarm.look(ctx.head)
        await ctx.replica.store.chunks.trim(ctx.run.fragments, ctx.run.rule.vectors)
        end = await run_round(ctx, trainer)
        # Other peers claim to be ahead. The inner steps go on until records prove it.
        while isinstance(end, Behind) and not await self.sync.follow(ctx, self.switch, pause_trainer):
            ctx.inbox.doubt_claims()
            end = await run_round(ctx, trainer)
        self._alarm.look(ctx.head)  # no round follows the last one
        self._report_standings()
        return end.offer

    def _report_standings(self) -> None:
        """Reports new verdicts on record: all of them on a server, and a trainer's own."""
        ctx = self.ctx
        if not ctx.run.charter.weights.audited or (last := ctx.replica.archive.committed(ctx.head.round)) is None:
            return
        for peer, standing in last.roster.standing.items():
            if standing and self._standings.get(peer) is not standing and (ctx.peer.is_auxiliary or peer == ctx.me):
                self._standings[peer] = standing
                ctx.sink(events.AuditVerdict(round=ctx.head.round, peer=peer, has_passed=standing is Standing.CHECKED))

    @property
    def _goes_on(self) -> bool:
        ctx = self.ctx
        return (ctx.last_round is None or ctx.head.round < ctx.last_round) and not handover.is_over(ctx)


@dataclass
class TrafficReporter:
    """One peer's byte counts."""

    ledger: Ledger
    region: str
    """This peer's region."""
    sink: events.Sink
    _regions: dict[PeerId, str] = field(default_factory=dict[PeerId, str])
    """Regions of all peers met. Peers that have left stay in it: the bytes sent to them still count."""

    def report(self, round_number: int, presence: Presence, last: Decided | None) -> None:
        """Reports the bytes sent up to the end of a round, largest recipient first, with the regions of passports."""
        self._regions.update({peer: entry.region for peer, entry in presence.known.items()})
        self._regions.update({} if last is None else last.roster.regions)
        sent_to = [
            events.SentTo(peer=peer, region=self._regions.get(PeerId(peer), ""), bytes=count)
            for peer, count in self.ledger.sent_to.most_common()
            if peer != DIRECTORY and not is_service(peer)
        ]
        self.sink(
            events.BytesOut(
                round=round_number,
                by_kind={kind.value: count for kind, count in self.ledger.totals.items()},
                peers=presence.total if presence.is_sampled else len(presence.known),
                sent_to=tuple(sent_to[:MAX_REPORTED_RECIPIENTS]),
                inside_bytes=sum(each.bytes for each in sent_to if each.region == self.region),
                across_bytes=sum(each.bytes for each in sent_to if each.region not in ("", self.region)),
            )
        )


class LossAlarm:
    """Reports the alarms of the held-out loss on this peer's chain, and the final loss (`swarm.chain.held_out`)."""

    def __init__(self, run: Run, archive: Archive, sink: events.Sink) -> None:
        self._run = run
        self._archive = archive
        self._sink = sink
        self._curve = Curve()
        self._digest = b""
        """Of the last record in the curve."""

    def look(self, head: Head) -> None:
        """Call it whenever the head has moved, also backwards."""
        charter = self._run.charter
        if not charter.data.corpora or head.record_digest == self._digest:
            return
        before, last = self._curve, self._archive.committed(head.round)
        if last is not None and last.value.previous == self._digest:
            self._curve = self._curve.after(last.roster)
        else:
            self._curve = curve_at(self._archive.roster, head.round)
        self._digest, curve = head.record_digest, self._curve
        if curve.jump is None and (before.jump or (before.stall and not curve.stall)):
            self._sink(events.LossRecovered(round=head.round))
        for kind, was, now in (
            (events.LossJumped, before.jump, curve.jump),
            (events.LossStalled, before.stall, curve.stall),
        ):
            if now is not None and (was is None or was.good_round != now.good_round):
                self._sink(kind(**asdict(now)))
        if head.round >= head.rules.last_round > 0 and curve.recent:
            after = self._archive.committed(curve.round + 1)
            is_final = after is not None and after.value.base_digest == head.state_digest
            self._sink(
                events.FinalLoss(round=curve.round, loss=curve.recent[-1][1], is_final=is_final, better=curve.better)
            )
