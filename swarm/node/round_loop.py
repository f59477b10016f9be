"""The loop that takes a peer from one round to the next.

For each round, `RoundLoop` gives the trainer its work (`trainer_rounds.py`), calls `run_round`, catches up if other
peers are ahead (`chain_sync.py`), and then saves and reports the outcome.

The *head* is the last committed state, and the *open round* is the one after it. An *offer* is the trainer's update for
that round plus the *residual*, which holds whatever earlier rounds did not transmit.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from swarm import events
from swarm.chain.verdicts import Standing
from swarm.identity.peer_id import PeerId
from swarm.net.tasks import first_of
from swarm.node.chain_switch import ChainSwitch
from swarm.node.chain_sync import ChainSync
from swarm.node.discovery.presence import Presence
from swarm.node.reporting.batch_alarm import BatchAlarm
from swarm.node.reporting.loss_alarm import CURVE_NAME, LossAlarm
from swarm.node.reporting.token_alarm import TokenAlarm
from swarm.node.resting import RestWatch
from swarm.node.trainer_rounds import TrainerRounds
from swarm.node.training.interface import Trainer
from swarm.round.context import Context
from swarm.round.monitoring.halting import HALTED, REVIEW_EVERY_S
from swarm.round.monitoring.polling import read_documents
from swarm.round.outcome import NoTrainer, Offer, TrainerLink
from swarm.round.round import Behind, run_round
from swarm.round.timing import handover
from swarm.storage.best_base import BestBase
from swarm.storage.checkpoints import Checkpoints
from swarm.storage.history import History
from swarm.storage.kept_bases import KeptBases
from swarm.storage.store import DiskStore
from swarm.sync.state_server import StateServer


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
    kept_bases: KeptBases | None = None
    """Keeps the bases from before the peer's own data counted, if it has any."""
    best_base: BestBase | None = None
    """Keeps the base with the best scores, unless the peer trains on the run's shared text."""
    training: TrainerRounds | None = None
    _reported_voters: frozenset[PeerId] = frozenset()
    _reported_standings: dict[PeerId, Standing] = field(default_factory=dict[PeerId, Standing])

    def __post_init__(self) -> None:
        store = self.ctx.replica.store
        curve_file = store.folder / CURVE_NAME if isinstance(store, DiskStore) else None
        self._alarm = LossAlarm(self.ctx.run.genesis, self.ctx.replica.archive, self.ctx.sink, curve_file)
        self._token_alarm = TokenAlarm(self.ctx.me, self.ctx.sink)
        self._batch_alarm = BatchAlarm(self.ctx.me, self.ctx.sink)
        self.rest = RestWatch(self.ctx)

    async def assist(self, on_round_end: Callable[[], None]) -> None:
        """Take part in rounds as an auxiliary peer."""
        ctx = self.ctx
        ctx.peer.become_auxiliary()
        while self._has_rounds_left:
            await self._wait_while_halted()
            read_documents(ctx)
            self.presence.set_phase("auxiliary")
            await self.rest.update(may_rest=True)
            if self.best_base is not None:
                await self.best_base.update(ctx.head.round)
            await self.checkpoints.queue_head_if_due(ctx.head)
            if self.history is not None and self.history.is_due(ctx.head.round):
                self.checkpoints.queue_head(ctx.head)

            await self._advance(NoTrainer())
            on_round_end()

    async def train(self, trainer: Trainer, on_round_end: Callable[[], None], *, may_rest: bool) -> None:
        """Take part in rounds with a trainer's updates. With `may_rest`, the trainer stops while the run rests."""
        ctx = self.ctx
        saved = await self.checkpoints.restore_residual(ctx.head)
        training = TrainerRounds(ctx, trainer, saved, self.presence, self.checkpoints, self.state_server)
        self.training = training
        self._drop_work_after_rollback(training)

        while self._has_rounds_left:
            await self._wait_while_halted()
            read_documents(ctx)
            if self.best_base is not None:
                await self.best_base.update(ctx.head.round)
            if self.kept_bases is not None:
                await self.kept_bases.update(ctx.head)
            was_resting = ctx.peer.is_resting
            await self.rest.update(may_rest=may_rest)
            # Checkpoints are due by rounds, so deferred writes would stay in memory for the whole rest.
            if ctx.peer.is_resting and not was_resting and not self.checkpoints.is_saved(ctx.head):
                self.checkpoints.queue_head(ctx.head)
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

    async def record_decisions(self) -> None:
        """Take part in the records without updates that follow a run's last round, for as long as it is over."""
        while handover.is_over(self.ctx):
            await self._wait_while_halted()
            await self._advance(NoTrainer())

    async def _wait_while_halted(self) -> None:
        """If this peer is halted, wait until its operator ends that, or until there is a restart to follow."""
        ctx = self.ctx
        if not self._must_wait:
            return
        self.presence.set_phase(HALTED)
        ctx.aggregator.end_round()
        ctx.followers.clear_before(ctx.round + 1, attempt=0)

        # The inbox may change many times a second, so only a timer makes the peer look at its disk.
        while self._must_wait:
            await ctx.replica.halting.review()
            await first_of(asyncio.sleep(REVIEW_EVERY_S), self._until_halt_is_over())

    async def _until_halt_is_over(self) -> None:
        while self._must_wait:
            await self.ctx.inbox.changed.wait()

    @property
    def _must_wait(self) -> bool:
        """Whether this peer is halted, and knows of no restart that would end the halt."""
        return self.ctx.replica.is_halted and not self.ctx.replica.is_restart_due

    def _drop_work_after_rollback(self, training: TrainerRounds) -> bool:
        """Discard the trainer's work if the founders have rolled back its base, and return whether they have."""
        if not self.switch.has_rolled_back:
            return False
        self.switch.has_rolled_back = False
        training.updates.drop_after_rollback(self.ctx.head.round, self.presence.mine.tokens)
        return True

    async def _advance(self, trainer: TrainerLink, pause_trainer: Callable[[], None] = lambda: None) -> Offer | None:
        """Run the open round or catch up, until the head has moved or this peer has halted.

        Return the offer that went into the round.
        """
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
            if self._must_wait:
                pause_trainer()
                break
            needs_new_base = await self.sync.follow(ctx, self.switch, pause_trainer)
            if needs_new_base:
                break
            ctx.inbox.doubt_claims()
            outcome = await run_round(ctx, trainer)

        self._alarm.update(ctx.head)  # This cannot wait for the next round, because this may be the last one.
        self._report_standings()
        self._report_limited_tokens()
        last = ctx.replica.archive.committed(ctx.head.round)
        if last is not None and outcome.offer is not None:
            self._batch_alarm.observe(last.roster, outcome.offer.first_batches)
        return outcome.offer

    def _report_limited_tokens(self) -> None:
        """Warn if rounds keep claiming more tokens than the learning rate's schedule counts."""
        ctx = self.ctx
        last = ctx.replica.archive.committed(ctx.head.round)
        if last is not None:
            self._token_alarm.observe(ctx.run.under(ctx.head.rules), last)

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
