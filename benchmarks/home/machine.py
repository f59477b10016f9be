"""One simulated machine: it starts a real engine whenever its day says so, and stops it with or without a goodbye."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from benchmarks.home import charters
from benchmarks.home.conduct import Conduct
from benchmarks.home.day import Stay
from benchmarks.home.disk import Disk
from benchmarks.home.log import Log
from benchmarks.home.network import HomeDHT, HomeNetwork
from benchmarks.home.trainer import CommonGoal, StandIn, Updates
from benchmarks.home.usage import Account, Usage
from peers.data.shards.writing import SHARD_TOKENS
from swarm import events
from swarm.charter import passport
from swarm.clock import monotonic_s
from swarm.corpora.shares import MAX_MIXED_SHARDS
from swarm.identity.key import Identity
from swarm.net.tasks import all_of
from swarm.node.engine import Engine
from swarm.node.spot_checks.coordinator import SpotCheckCoordinator
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.resume import initial_outer_state
from swarm.storage.stored_chain import Archive

_NODE_START_S, _TRAINER_START_S = 10.0, 45.0
"""Assumed: the network's start-up, and the trainer's imports and model."""
_SEEDS = 16
"""Peers that a starting peer has connections to."""
_SHARD_BYTES, _SHARDS_AHEAD, _LOOK_EVERY_S = 2 * SHARD_TOKENS, 2 * MAX_MIXED_SHARDS, 60.0
_FIRST_SHARDS = 2
"""A trainer starts when it has the held-out text and one more shard."""

See = Callable[[int, events.AnyEvent], None]
"""Takes each event, after the number of its machine."""


@dataclass(frozen=True)
class World:
    """Everything that the machines share."""

    network: HomeNetwork
    log: Log
    see: See
    holds_state: bool
    """Whether all machines have the first state. Otherwise only the genesis peer has."""
    conduct: Conduct | None = None
    """Only in a rough run, whose PCs download text and train a model."""
    records: dict[bytes, bytes] = field(default_factory=dict)
    """All disks hold one copy of the same bytes."""
    chunks: ChunkStores = field(default_factory=ChunkStores)
    """Machines with the same state pin the same slots."""
    usage: Usage = field(default_factory=Usage)
    has_begun: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once the first peer has read state 0. Nobody has an invite before."""


class Machine:
    """A server or a PC."""

    def __init__(self, world: World, number: int, identity: Identity) -> None:
        self._world = world
        self._number = number
        self._identity = identity
        self._run = world.network.scale.run
        self.link = world.network.links[identity.peer_id]
        self.disk = Disk(world.network.scale, world.records, self._saved)
        self.disk.chunks = world.chunks
        self._engine: Engine | None = None
        self._shards = 0
        self._has_text = asyncio.Event()
        if self.link.host.kind != "server":
            world.usage.accounts[identity.peer_id] = Account(self.link, self.disk)

    async def live(self) -> None:
        """Goes through all its stays."""
        if self._world.holds_state or self._identity.peer_id in self._run.charter.genesis.peers:
            await self.disk.save_snapshot(0, (self._world.network.scale.base_N, *initial_outer_state(self._run)))
        for at_s in self.link.host.new_addresses_s:
            asyncio.get_running_loop().call_at(at_s, self._world.network.change_address, self._identity.peer_id)
        for stay in self.link.host.stays:
            await asyncio.sleep(stay.from_s - monotonic_s())
            await self._stay(stay)

    async def _stay(self, stay: Stay) -> None:
        me, is_silent = self._identity.peer_id, True
        session = self._world.log.begin(me, self._number)
        await asyncio.sleep(_NODE_START_S)
        engine = self._engine = self._make_engine()
        speed = self.link.host.speed
        self.disk.count_downloads(engine._partials)  # pyright: ignore[reportPrivateUsage]
        trainer = (
            StandIn(self._world.network.scale, speed, session, self._updates(engine), self._stepped) if speed else None
        )
        rounds = self._watched(asyncio.create_task(self._take_part(engine, trainer)))
        steps = self._watched(asyncio.create_task(all_of() if trainer is None else self._train(trainer)))
        try:
            await asyncio.sleep(stay.to_s - monotonic_s())
            steps.cancel()
            session.to_s = monotonic_s()
            if stay.says_goodbye and engine.ctx is not None:
                await engine.hand_over()
                rounds.cancel()
                await asyncio.wait([rounds])
                await engine.leave()
                if trainer is not None:
                    self.disk.end_trainer()
            is_silent = not stay.says_goodbye
        finally:
            self._world.network.unplug(me, is_silent=is_silent)
            for task in (rounds, steps, *engine.background_tasks):
                task.cancel()
            if engine.ctx is not None:
                engine.ctx.close()

    def _updates(self, engine: Engine) -> Updates:
        if self._world.conduct is None:
            return CommonGoal(self._run.fragments, self._number)
        from benchmarks.home.learning import Learner  # it loads torch

        learner = engine.checked_trainer = Learner(self._run, self._world.conduct, self._number, self.link.host)
        return learner

    async def _train(self, trainer: StandIn) -> None:
        await (trainer.run() if self._world.conduct is None else all_of(trainer.run(), self._fetch_text()))

    async def _fetch_text(self) -> None:
        """Stays as far ahead of the trainer as `ShardSupply` does."""
        sessions = [session for session in self._world.log.sessions if session.host == self._number]
        while True:
            while self._shards < sum(session.tokens for session in sessions) / SHARD_TOKENS + _SHARDS_AHEAD:
                await self._world.network.fetch_text(self._identity.peer_id, _SHARD_BYTES)
                self.disk.written_bytes += _SHARD_BYTES
                self._shards += 1
                if self._shards >= _FIRST_SHARDS:
                    self._has_text.set()
            await asyncio.sleep(_LOOK_EVERY_S)

    async def _take_part(self, engine: Engine, trainer: StandIn | None) -> None:
        genesis, first_server = self._run.charter.genesis.peers, next(iter(self._world.network.links))
        if trainer is None and first_server not in genesis:
            return  # where a PC begins the run, servers only relay, and keep the DHT
        if self._identity.peer_id not in genesis:
            await self._world.has_begun.wait()
        others = [peer for peer in self._world.network.dialable() if peer != self._identity.peer_id]
        await engine.start(others[:_SEEDS])
        self._world.has_begun.set()
        if trainer is None and self._world.conduct is not None and engine.ctx is not None:
            from benchmarks.home.learning import Text

            engine.background_tasks.append(
                asyncio.create_task(SpotCheckCoordinator(engine.ctx, Text(), Random(monotonic_s())).run())
            )
        for task in engine.background_tasks:
            self._watched(task)
        if trainer is not None:
            if self._world.conduct is not None:
                await self._has_text.wait()
            await asyncio.sleep(_TRAINER_START_S)
            self.disk.start_trainer()
        await engine.catch_up()
        await engine.run(trainer, None)

    def _stepped(self, tokens: int, tokens_per_s: float) -> None:
        assert self._engine is not None
        self._engine.progress(tokens, tokens_per_s)
        self.disk.keep_inner_state()

    def _make_engine(self) -> Engine:
        charter, me, host, network = self._run.charter, self._identity.peer_id, self.link.host, self._world.network
        terms = charters.JURISDICTION, charter.run.expires, charter.run.created
        if charter.members and (me in charter.genesis.peers or host.kind == "server" or not charter.admits_volunteers):
            admitted = passport.issue(charters.FOUNDER, charter, me, *terms)
        else:
            admitted = passport.volunteer(self._identity, charter, *terms)
        return Engine(
            run=self._run,
            identity=self._identity,
            passport=admitted,
            charter_bytes=b"",
            transport=network.plug_in(me),
            dht=HomeDHT(network, me),
            ledger=Ledger(None, monotonic_s),
            gate=Gate(region=admitted.payload.region, label=Label.OPEN, min_contributors=self._run.min_members),
            store=self.disk,
            sink=self._heard,
            wall_clock=lambda: charters.CREATED_S + monotonic_s(),
            is_dialable=host.is_dialable,
            is_part_time=host.kind == "night",
        )

    def _heard(self, event: events.AnyEvent) -> None:
        self._world.see(self._number, event)
        if self._world.conduct is not None:
            self._world.conduct.heard(event)

    def _watched(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        def ended(_: object) -> None:
            if not task.cancelled() and task.exception() is not None:
                self._world.log.errors.append(f"machine {self._number} at {monotonic_s():.0f} s: {task.exception()!r}")

        task.add_done_callback(ended)
        return task

    def _saved(self, round_number: int) -> None:
        decided = Archive(self._run, self.disk).committed(round_number)
        assert decided is not None and self._engine is not None
        reduction = self._engine.ctx and self._engine.ctx.aggregator.reduction
        plan = reduction.plan if reduction and reduction.roster.round == round_number else None
        if decided.value.round > self._world.log.head:
            self._world.usage.saw(decided.roster)
            if self._world.conduct is not None:
                self._world.conduct.saw(decided)
        self._world.log.saw(decided, plan, self._engine.ctx and self._engine.ctx.open_round.roster_s)
