"""One simulated machine: it starts a real engine whenever its day says so, and stops it with or without a goodbye."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from benchmarks.home import charters
from benchmarks.home.day import Stay
from benchmarks.home.disk import Disk
from benchmarks.home.log import Log
from benchmarks.home.network import HomeDHT, HomeNetwork
from benchmarks.home.trainer import StandIn
from benchmarks.home.usage import Account, Usage
from swarm import events
from swarm.charter import passport
from swarm.clock import monotonic_s
from swarm.identity.key import Identity
from swarm.net.tasks import all_of
from swarm.node.engine import Engine
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.resume import outer_zeros
from swarm.storage.stored_chain import Archive

_NODE_START_S, _TRAINER_START_S = 10.0, 45.0
"""Assumed: the network's start-up, and the trainer's imports and model."""
_SEEDS = 16
"""Peers that a starting peer has connections to."""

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
        if self.link.host.kind != "server":
            world.usage.accounts[identity.peer_id] = Account(self.link, self.disk)

    async def live(self) -> None:
        """Goes through all its stays."""
        if self._world.holds_state or self._identity.peer_id in self._run.charter.genesis.peers:
            await self.disk.save_snapshot(0, (self._world.network.scale.base_N, *outer_zeros(self._run)))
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
        trainer = StandIn(self._world.network.scale, speed, session, self._stepped) if speed else None
        rounds = self._watched(asyncio.create_task(self._take_part(engine, trainer)))
        steps = self._watched(asyncio.create_task(all_of() if trainer is None else trainer.run()))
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
            for task in (rounds, steps, *engine.keeping):
                task.cancel()
            if engine.ctx is not None:
                engine.ctx.close()

    async def _take_part(self, engine: Engine, trainer: StandIn | None) -> None:
        genesis, first_server = self._run.charter.genesis.peers, next(iter(self._world.network.links))
        if trainer is None and first_server not in genesis:
            return  # where a PC begins the run, servers only relay, and keep the DHT
        if self._identity.peer_id not in genesis:
            await self._world.has_begun.wait()
        others = [peer for peer in self._world.network.dialable() if peer != self._identity.peer_id]
        await engine.start(others[:_SEEDS])
        self._world.has_begun.set()
        for task in engine.keeping:
            self._watched(task)
        if trainer is not None:
            await asyncio.sleep(_TRAINER_START_S)
            self.disk.start_trainer()
        await engine.come_up()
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
            gate=Gate(region=admitted.payload.region, label=Label.OPEN, min_contributors=self._run.least_members),
            store=self.disk,
            sink=partial(self._world.see, self._number),
            wall_clock=lambda: charters.CREATED_S + monotonic_s(),
            is_dialable=host.is_dialable,
            is_part_time=host.kind == "night",
        )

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
        self._world.log.saw(decided, plan, self._engine.ctx and self._engine.ctx.open.roster_s)
