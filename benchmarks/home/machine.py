"""One simulated machine, which runs the real protocol code, the `Engine`, with a simulated link, disk and trainer.

A machine is a PC, or a server, which has no trainer. It starts a new engine for each *stay* in its timetable, a period
in which it is on (`day.py`), and the log records that stay as a `Session`. A stay ends with a *goodbye*, in which the
engine leaves the run cleanly, or with a power cut.

In a *rough* run, PCs also download text and train a tiny real model, and servers organise spot checks of their updates.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from benchmarks.home import charters
from benchmarks.home.conduct import Conduct
from benchmarks.home.day import Stay
from benchmarks.home.disk import Disk
from benchmarks.home.log import Log, Session
from benchmarks.home.network import HomeDHT, HomeNetwork
from benchmarks.home.trainer import CommonGoal, SimulatedTrainer, Updates
from benchmarks.home.usage import Account, Usage
from peers.data.shards.writing import SHARD_TOKENS
from swarm import events
from swarm.charter import passport
from swarm.clock import monotonic_s
from swarm.corpora.portions import MAX_MIXED_SHARDS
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

_NODE_START_S = 10.0
"""The assumed time for starting the network."""
_TRAINER_START_S = 45.0
"""The assumed time for the trainer's imports and its model."""
_INITIAL_PEERS = 16
"""How many peers a starting peer is connected to."""
_SHARD_BYTES = 2 * SHARD_TOKENS  # a token has two bytes
_SHARDS_AHEAD = 2 * MAX_MIXED_SHARDS
"""A PC downloads this many shards of text beyond those that it has trained on, as a real `ShardSupply` does."""
_TEXT_POLL_S = 60.0
_FIRST_SHARDS = 2
"""A trainer starts when it has the held-out text and one more shard."""

EventObserver = Callable[[int, events.AnyEvent], None]
"""Receives the number of a machine and one of its events."""


@dataclass(frozen=True)
class World:
    """Everything that the machines share."""

    network: HomeNetwork
    log: Log
    on_event: EventObserver
    starts_with_state: bool
    """Whether all machines begin with the initial state. Otherwise only the genesis peer does."""
    conduct: Conduct | None = None
    """Tracks which PCs broke and which were blamed. Only a rough run has it."""
    records: dict[bytes, bytes] = field(default_factory=dict)
    """All records, so that the disks can share one copy of each."""
    chunks: ChunkStores = field(default_factory=ChunkStores)
    """The storage of all vectors, so that machines with the same state share its memory."""
    usage: Usage = field(default_factory=Usage)
    has_begun: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once the first peer has loaded the initial state. Before that, nobody has an invite."""

    @property
    def is_rough(self) -> bool:
        return self.conduct is not None


class Machine:
    """A server or a PC."""

    def __init__(self, world: World, number: int, identity: Identity) -> None:
        self._world = world
        self._number = number
        self._identity = identity
        self._run = world.network.scale.run
        self.link = world.network.links[identity.peer_id]
        self.disk = Disk(world.network.scale, world.records, self._on_new_record)
        self.disk.chunks = world.chunks
        self._engine: Engine | None = None
        self._shards = 0
        self._has_text = asyncio.Event()
        if self.link.host.kind != "server":
            world.usage.accounts[identity.peer_id] = Account(self.link, self.disk)

    async def live(self) -> None:
        """Run the machine through all its stays."""
        if self._world.starts_with_state or self._identity.peer_id in self._run.charter.genesis.peers:
            await self.disk.save_snapshot(0, (self._world.network.scale.base_N, *initial_outer_state(self._run)))
        for at_s in self.link.host.new_addresses_s:
            asyncio.get_running_loop().call_at(at_s, self._world.network.change_address, self._identity.peer_id)
        for stay in self.link.host.stays:
            await asyncio.sleep(stay.from_s - monotonic_s())
            await self._run_stay(stay)

    async def _run_stay(self, stay: Stay) -> None:
        """Start the node and the trainer, and stop them at the end of the stay."""
        peer_id = self._identity.peer_id
        session = self._world.log.begin(peer_id, self._number)
        await asyncio.sleep(_NODE_START_S)
        engine = self._make_engine()
        self._engine = engine
        self.disk.count_downloads(engine._partials)  # pyright: ignore[reportPrivateUsage]

        trainer = self._make_trainer(engine, session)
        node = self._run_server_node(engine) if trainer is None else self._run_pc_node(engine, trainer)
        node_task = self._log_errors(asyncio.create_task(node))
        trainer_task = self._log_errors(asyncio.create_task(self._train(trainer)))

        has_left_cleanly = False
        try:
            await asyncio.sleep(stay.to_s - monotonic_s())
            trainer_task.cancel()
            session.to_s = monotonic_s()
            has_joined = engine.ctx is not None
            if stay.says_goodbye and has_joined:
                await engine.hand_over()
                node_task.cancel()
                await asyncio.wait([node_task])
                await engine.leave()
                if trainer is not None:
                    self.disk.end_trainer()
            if stay.says_goodbye:
                node_task.cancel()
                await asyncio.wait([node_task])
                await engine.save_download()
            has_left_cleanly = stay.says_goodbye
        finally:
            self._world.network.unplug(peer_id, is_silent=not has_left_cleanly)
            for task in (node_task, trainer_task, *engine.background_tasks):
                task.cancel()
            if engine.ctx is not None:
                engine.ctx.close()

    async def _run_server_node(self, engine: Engine) -> None:
        """Join the run and take part in its rounds without a trainer."""
        first_server = next(iter(self._world.network.links))
        if first_server not in self._run.charter.genesis.peers:
            return  # where a PC begins the run, the servers only relay and keep the DHT
        await self._start_engine(engine)

        if self._world.is_rough and engine.ctx is not None:
            from benchmarks.home.learning import Text  # it loads torch

            coordinator = SpotCheckCoordinator(engine.ctx, Text(), Random(monotonic_s()))
            engine.background_tasks.append(asyncio.create_task(coordinator.run()))
        for task in engine.background_tasks:
            self._log_errors(task)

        await engine.catch_up()
        await engine.run(None, None)

    async def _run_pc_node(self, engine: Engine, trainer: SimulatedTrainer) -> None:
        """Join the run, wait until the trainer would be ready, and take part in the rounds."""
        await self._start_engine(engine)
        for task in engine.background_tasks:
            self._log_errors(task)

        if self._world.is_rough:
            await self._has_text.wait()
        await asyncio.sleep(_TRAINER_START_S)
        self.disk.start_trainer(has_own_text=self.link.host.has_own_text)
        await engine.catch_up()
        await engine.run(trainer, None)

    async def _start_engine(self, engine: Engine) -> None:
        """Connect the engine to some dialable peers. All but the run's first peer wait until the run has begun."""
        if self._identity.peer_id not in self._run.charter.genesis.peers:
            await self._world.has_begun.wait()
        others = [peer for peer in self._world.network.dialable() if peer != self._identity.peer_id]
        await engine.start(others[:_INITIAL_PEERS])
        self._world.has_begun.set()

    def _make_trainer(self, engine: Engine, session: Session) -> SimulatedTrainer | None:
        """Return the trainer for one stay, or None for a server, whose training speed is 0."""
        speed = self.link.host.speed
        if not speed:
            return None
        return SimulatedTrainer(self._world.network.scale, speed, session, self._make_updates(engine), self._on_step)

    def _make_updates(self, engine: Engine) -> Updates:
        """Return the source of this PC's updates: a real tiny model in a rough run, and synthetic vectors otherwise."""
        if self._world.conduct is None:
            return CommonGoal(self._run.fragments, self._number)
        from benchmarks.home.learning import Learner  # it loads torch

        learner = Learner(self._run, self._world.conduct, self._number, self.link.host)
        engine.checked_trainer = learner
        return learner

    async def _train(self, trainer: SimulatedTrainer | None) -> None:
        if trainer is None:
            return
        if self._world.is_rough:
            await all_of(trainer.run(), self._fetch_text())
        else:
            await trainer.run()

    async def _fetch_text(self) -> None:
        """Download shards of text ahead of the trainer, until cancelled."""
        sessions = [session for session in self._world.log.sessions if session.host == self._number]
        while True:
            trained_shards = sum(session.tokens for session in sessions) / SHARD_TOKENS
            if self._shards >= trained_shards + _SHARDS_AHEAD:
                await asyncio.sleep(_TEXT_POLL_S)
                continue

            await self._world.network.fetch_text(self._identity.peer_id, _SHARD_BYTES)
            self.disk.written_bytes += _SHARD_BYTES
            self._shards += 1
            if self._shards >= _FIRST_SHARDS:
                self._has_text.set()

    def _on_step(self, tokens: int, tokens_per_s: float) -> None:
        assert self._engine is not None
        self._engine.progress(tokens, tokens_per_s)
        self.disk.save_inner_state_if_due()

    def _make_passport(self) -> passport.SignedPassport:
        """Return a passport from the founder for the machines that it has admitted, and a volunteer's otherwise."""
        charter = self._run.charter
        peer_id = self._identity.peer_id
        expires = charter.run.expires
        created = charter.run.created
        is_founders_machine = peer_id in charter.genesis.peers or self.link.host.kind == "server"
        is_trusted = charter.is_public and self._number < charters.ADMITTED_PEERS  # servers have the lowest numbers
        if charter.members and (is_founders_machine or is_trusted or not charter.admits_volunteers):
            return passport.issue(charters.FOUNDER, charter, peer_id, charters.JURISDICTION, expires, created)
        return passport.volunteer(self._identity, charter, charters.JURISDICTION, expires, created)

    def _make_engine(self) -> Engine:
        peer_id = self._identity.peer_id
        network = self._world.network
        own_passport = self._make_passport()
        keeps_past_bases = self.link.host.kind == "server" or self.link.host.has_own_text
        return Engine(
            run=self._run,
            identity=self._identity,
            passport=own_passport,
            charter_bytes=b"",
            transport=network.plug_in(peer_id),
            dht=HomeDHT(network, peer_id),
            ledger=Ledger(None, monotonic_s),
            gate=Gate(region=own_passport.payload.region, label=Label.OPEN, min_contributors=self._run.min_members),
            store=self.disk,
            sink=self._on_event,
            wall_clock=lambda: charters.CREATED_S + monotonic_s(),
            is_dialable=self.link.host.is_dialable,
            is_part_time=self.link.host.kind == "night",
            may_defer_writes=not keeps_past_bases and not self.disk.has_state_in_files,
        )

    def _on_event(self, event: events.AnyEvent) -> None:
        self._world.on_event(self._number, event)
        if isinstance(event, events.VotersChanged) and self._identity.peer_id in event.voters:
            self._world.usage.voters.add(self._identity.peer_id)
        if self._world.conduct is not None:
            self._world.conduct.add_event(event)

    def _log_errors(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        """Make sure that the task's failure, if any, appears in the simulation's result. Return the task."""

        def on_done(_: object) -> None:
            if not task.cancelled() and task.exception() is not None:
                self._world.log.errors.append(f"machine {self._number} at {monotonic_s():.0f} s: {task.exception()!r}")

        task.add_done_callback(on_done)
        return task

    def _on_new_record(self, round_number: int) -> None:
        """Log a record that this machine is the first to save."""
        decided = Archive(self._run, self.disk).committed(round_number)
        assert decided is not None and self._engine is not None
        if decided.value.round > self._world.log.head:
            self._world.usage.add_record(decided.roster)
            if self._world.conduct is not None:
                self._world.conduct.add_record(decided)

        ctx = self._engine.ctx
        if ctx is None:
            self._world.log.add_record(decided, None)
            return
        reduction = ctx.aggregator.reduction
        plan = reduction.plan if reduction and reduction.roster.round == round_number else None
        self._world.log.add_record(decided, plan, ctx.open_round.roster_s)
