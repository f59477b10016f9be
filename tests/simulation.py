"""A whole swarm in one process under virtual time: real engines, made-up trainers, the in-memory network.

A test describes what happens to the network; `Simulation` runs it, and `check` demands what
tests/simulated/chaos/invariants.py lists.
"""

import asyncio
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec
import numpy as np

from benchmarks.memory_network import Link, MemoryDHT, MemoryNetwork
from peers.founding.presets import FROM_SCRATCH_OUTER
from swarm import events
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.charter.manifest import (
    CROSSING_MEMBERS,
    Admission,
    Aggregation,
    Charter,
    Deadlines,
    Founders,
    Genesis,
    Mean,
    Member,
    Nesterov,
    Quorum,
    RateDecay,
    Reduce,
    Region,
    RunTable,
    Weights,
)
from swarm.charter.model import Model
from swarm.charter.needs import with_needs
from swarm.charter.passport import Passport, issue, volunteer
from swarm.charter.sizes import fragments_of
from swarm.errors import NetworkError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.server import Server
from swarm.node.engine import Engine
from swarm.node.training.interface import Update
from swarm.round.acceptor import Acceptor
from swarm.round.witness import Witness
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.storage.head import Head
from swarm.storage.history import History
from swarm.storage.memory_store import MemoryStore
from swarm.storage.placement import IN_MEMORY
from swarm.storage.resume import initial_outer_state, initial_state_leaves
from swarm.storage.stored_chain import Archive, StoredChain
from swarm.vector.digest import state_digest
from swarm.vector.grid import Grid, Readable
from tests.simulated.chaos.disk import Disk, Mount
from tests.simulated.chaos.invariants import check_all
from tests.simulated.chaos.strict_chunk_stores import StrictStores

CREATED_S = 1_750_000_000
ELEMENTS = 3000
MEMBER_KEYS = tuple(Identity.from_seed(bytes([200, n]) + bytes(30)) for n in range(200))


REGIONS = (Region(name="eu", jurisdictions=("DE",)), Region(name="asia", jurisdictions=("JP",)))


PLAIN_MEAN = Mean()


def peer_identity(number: int) -> Identity:
    return Identity.from_seed(bytes([100, number % 256, number // 256]) + bytes(29))


def make_charter(
    genesis: int,
    *,
    members: int = 12,
    witnesses: tuple[PeerId, ...] = (),
    elements: int = ELEMENTS,
    chunk_elements: int = 512,
    codec: str = "int8",
    min_contributors: int = 1,
    ceiling_s: float = 30.0,
    regions: tuple[Region, ...] = REGIONS,
    aggregation: Aggregation = PLAIN_MEAN,
) -> Charter:
    """A charter over `elements` parameters, one member per peer, everybody in one region or two."""
    grid = Grid(elements, chunk_elements)
    zeros = np.zeros(elements, np.float32)
    digest = state_digest(grid, initial_weights(elements), (zeros,)).hex()
    return Charter(
        run=RunTable(name="simulation", created=CREATED_S, expires=CREATED_S + 10**8),
        model=Model(parameters=elements, schema_digest="a" * 64, state_digest=digest),
        outer=Nesterov(lr=0.7, momentum=0.9),
        reduce=Reduce(
            codec=codec,
            block_elements=64,
            chunk_elements=chunk_elements,
            min_contributors=min_contributors,
            single_update_may_cross=min_contributors < CROSSING_MEMBERS,
        ),
        aggregation=aggregation,
        weights=Weights(policy="uniform", cap_percent=100),
        deadlines=Deadlines(floor_s=1.0, ceiling_s=ceiling_s, mad_factor=6.0),
        regions=regions,
        members=tuple(Member(name=f"m{n}", key=key.peer_id) for n, key in enumerate(MEMBER_KEYS[:members])),
        founders=Founders(keys=(MEMBER_KEYS[0].peer_id,), threshold=1),
        genesis=Genesis(peers=tuple(peer_identity(n).peer_id for n in range(genesis)), witnesses=witnesses),
    )


def with_timed_rounds(
    charter: Charter, round_seconds: float = 5.0, *, kind: str = "committee", is_guarded: bool = False
) -> Charter:
    """The charter with rounds by the clock. A committee has one member, which has the genesis peers, and volunteers."""
    training = msgspec.structs.replace(charter.training, round_seconds=round_seconds, waits=False)
    made = msgspec.structs.replace(
        charter, training=training, weights=Weights(policy="tokens"), quorum=Quorum(kind=kind)
    )
    if isinstance(made.outer, Nesterov):
        made = msgspec.structs.replace(made, outer=msgspec.structs.replace(made.outer, full_lr_peers=4))
    if is_guarded:
        made = msgspec.structs.replace(made, aggregation=Mean(guarded=True))
    if kind == "committee":
        made = msgspec.structs.replace(made, members=made.members[:1], admission=Admission(kind="mixed"))
    return with_needs(made)


def with_adaptive_outer_step(charter: Charter, decay: RateDecay | None = None) -> Charter:
    """The charter with the outer step of `tapestry found`."""
    run = Run(msgspec.structs.replace(charter, outer=FROM_SCRATCH_OUTER, lr_decay=decay or charter.lr_decay))
    digest = state_digest(
        run.grid, initial_weights(run.grid.elements), run.outer_optimizer.zero_state(run.grid.elements)
    ).hex()
    model = msgspec.structs.replace(charter.model, state_digest=digest)
    return with_needs(msgspec.structs.replace(run.charter, model=model))


def initial_weights(elements: int) -> np.ndarray:
    return np.random.default_rng(7).standard_normal(elements).astype(np.float32)


class FakeTrainer:
    """A trainer without a model. Its one step takes `seconds` of virtual time and makes a random update."""

    def __init__(self, seed: int, seconds: Callable[[], float]) -> None:
        self._random = np.random.default_rng(seed)
        self._seconds = seconds
        self._step: asyncio.Task[None] | None = None
        self._step_s = 0.0
        self._has_stepped = False
        """Whether there is a step that no update has."""
        self._head: Head | None = None
        self._coming: asyncio.Future[Update] | None = None
        self.is_prompt = False
        """Whether its steps are short, so that it hands over its update at once when it is asked."""
        self.overlaps_rounds = False
        """Whether it begins the next step as soon as it has handed over an update."""
        self.scoring_s: Callable[[], float] = lambda: 0.0
        self.scores: Callable[[np.ndarray], float | None] | None = None
        """The loss of a base; None for a trainer without held-out data."""

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> "asyncio.Future[Update]":
        if self._head is not None:
            self._head.release()
        self._head = head.pin()
        coming = self._coming = asyncio.get_running_loop().create_future()
        if seconds == 0.0 or (keeps_steps and self._has_stepped):
            self._hand_over()
        elif not (self.overlaps_rounds and self._is_stepping):
            self._step = asyncio.create_task(self._make_step())
        return coming

    @property
    def _is_stepping(self) -> bool:
        return self._step is not None and not self._step.done() and self._step is not asyncio.current_task()

    async def _make_step(self) -> None:
        self._step_s = self._seconds()
        await asyncio.sleep(self._step_s)
        self._has_stepped = True
        self._hand_over()

    def _hand_over(self) -> None:
        if self._coming is not None and not self._coming.done():
            assert self._head is not None
            self._coming.set_result(self.make_update(self._head))
            self._has_stepped = False
            if self.overlaps_rounds and not self._is_stepping:
                self._step = asyncio.create_task(self._make_step())

    def make_update(self, head: Head) -> Update:
        """The update of a round after a head."""
        noise_N = self._random.standard_normal(head.base_N.size).astype(np.float32)
        update_N = head.base_N[:] * np.float32(0.1) + noise_N * np.float32(0.01)
        charter = head.rules.charter
        if charter.training.fragments > 1:  # the round's fragment goes to the front
            fragments = fragments_of(charter)
            for there, here in fragments.chunk_slices(fragments.of_round(head.round + 1)):
                update_N[here] = update_N[there]
        pace = 1000 / self._step_s if charter.training.target_tokens and self._step_s else 0.0
        return Update(update_N, 1000, pace, step_s=0.0 if charter.training.due == "steps" else self._step_s)

    async def release(self) -> None:
        is_beside = self.overlaps_rounds and not self.is_at_work
        if self._head is None or not self._head.rules.charter.training.round_seconds:
            self._coming = None  # by the clock an update is overdue, and is handed over at the end of the step
        if is_beside:
            return  # like `NodeEnd`, which does not wait for a trainer that has handed over
        if self._step is not None and self.is_prompt and not self._step.done():
            self._step.cancel()
            self._has_stepped = True
        if self._step is not None:
            await asyncio.wait([self._step])

    @property
    def is_at_work(self) -> bool:
        return self._coming is not None and not self._coming.done()

    def pause(self) -> None:
        self._coming = None

    def keep_training(self) -> None:
        self._has_stepped = True

    def finish(self) -> None:
        if self.is_prompt:
            self._hand_over()

    async def score(self, base_N: Readable) -> float | None:
        if self.scores is None:
            return None
        await asyncio.sleep(self.scoring_s())
        return self.scores(base_N[:])


@dataclass
class SimPeer:
    """One simulated machine: its identity and disk outlive its process."""

    number: int
    identity: Identity
    disk: Disk = field(default_factory=Disk)
    mount: Mount | None = None
    engine: Engine | None = None
    task: asyncio.Task[None] | None = None
    event_log: list[events.AnyEvent] = field(default_factory=list)
    on_event: Callable[[events.AnyEvent], None] | None = None
    trains: bool = True
    starts: int = 0

    @property
    def id(self) -> PeerId:
        return self.identity.peer_id

    @property
    def store(self) -> MemoryStore:
        return self.disk.files

    def log_event(self, event: events.AnyEvent) -> None:
        self.event_log.append(event)
        if self.on_event is not None:
            self.on_event(event)

    def events_of(self, kind: type[events.Event]) -> list:
        return [event for event in self.event_log if isinstance(event, kind)]


class Simulation:
    """A network, a directory and some peers."""

    def __init__(self, charter: Charter, *, seed: int = 0, link: Link | None = None, rounds: int | None = None) -> None:
        self.charter = charter
        self.run_info = Run(charter)
        self.random = random.Random(seed)
        self.network = MemoryNetwork(seed, link)
        self.dht = self.directory = MemoryDHT()  # the second name is for scripts written against 0.8
        self.peers: dict[int, SimPeer] = {}
        self.rounds = rounds
        self.flipped: set[int] = set()
        """Peers in whose memory a test has flipped a bit. It stays there until a round reads it."""
        self.may_give_up = False
        """Whether a newcomer may end because no peer could give it a state, as after half a minute of trying."""
        self.errors: list[BaseException] = []
        """Errors that ended engines; a death that no test ordered is a bug."""
        self._base_N = initial_weights(charter.model.parameters)
        self.on_write: Callable[[int], None] | None = None
        """Runs with a peer's number before and after each of its writes to disk: tests inject deaths there."""
        self.write_s: Callable[[], float] = lambda: 0.0
        self.disk_bytes_per_s = math.inf
        self.placement = IN_MEMORY
        self.scores: dict[int, Callable[[np.ndarray], float | None]] = {}
        """How a peer's trainer scores a base, by the peer's number. Other peers have no held-out data."""
        self.trainers: dict[int, FakeTrainer] = {}
        self.scoring_s: Callable[[], float] = lambda: 0.0
        """How long a trainer takes to score a base."""
        self.skipped_s = 0.0
        """Is added to the wall clocks of all peers: a test lets weeks pass."""
        self.prompt_trainers = False
        self.reseeds_restarted_trainers = False
        """Whether a restarted trainer makes other updates than before, like one whose sampler goes on."""
        self.trainers_overlap_rounds = charter.training.round_seconds > 0 and not charter.training.waits
        self.training_s: Callable[[], float] = lambda: self.random.uniform(0.5, 1.5)

    async def start(
        self,
        number: int,
        *,
        dialable: bool = True,
        jurisdiction: str = "DE",
        training_s: Callable[[], float] | None = None,
        skew_s: float = 0.0,
        policy: ActivePolicy | None = None,
        ledger: Ledger | None = None,
        expires_in_s: float = 10**7,
        trains: bool = True,
        is_part_time: bool = False,
        history: History | None = None,
    ) -> SimPeer:
        """Starts (or restarts, with its old disk) a peer. Genesis peers hold state 0 already.

        Its wall clock is `skew_s` ahead of the right time. Its data is open unless a `policy` says more; without a
        `ledger` only totals are kept.
        """
        peer = self._machine(number)
        ledger = ledger or Ledger(None, lambda: 0.0)
        if number < len(self.charter.genesis.peers) and not peer.store.snapshots():
            base_N = self.initial_weights()
            assert initial_state_leaves(self.run_info, base_N)
            await peer.store.save_snapshot(0, (base_N, *initial_outer_state(self.run_info)))
        expires_s = CREATED_S + expires_in_s
        is_volunteer = self.charter.quorum.kind == "committee" and number >= len(self.charter.genesis.peers)
        if self.charter.members and not is_volunteer:
            member = MEMBER_KEYS[number % len(self.charter.members)]
            passport = issue(member, self.charter, peer.id, jurisdiction, expires_s, float(CREATED_S))
        else:
            passport = volunteer(peer.identity, self.charter, jurisdiction, expires_s, float(CREATED_S))
        gate = Gate(
            region=passport.payload.region,
            label=Label.OPEN if policy is None else policy.restrictions.label,
            min_contributors=self.run_info.min_members,
            policy=policy,
            on_decision=lambda decision: ledger.note(decision.reason.encode(), decision.line),
        )
        peer.engine = Engine(
            run=self.run_info,
            identity=peer.identity,
            passport=passport,
            charter_bytes=b"",
            transport=self.network.transport(peer.id, dialable=dialable),
            dht=self.dht.of(peer.id),
            ledger=ledger,
            gate=gate,
            store=self._mount(peer),
            sink=peer.log_event,
            wall_clock=lambda: CREATED_S + 1000 + skew_s + self.skipped_s + asyncio.get_running_loop().time(),
            is_dialable=dialable,
            is_part_time=is_part_time,
            history=history,
        )
        peer.trains = trains
        peer.task = asyncio.create_task(self._live(peer, training_s or self.training_s))
        peer.task.add_done_callback(self._ended)
        return peer

    def _ended(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.errors.append(error)

    async def start_witness(self, number: int) -> SimPeer:
        """Starts (or restarts) a witness: a door that answers Prepare and AskVote and takes records, and a disk."""
        peer = self._machine(number)
        member = MEMBER_KEYS[number % len(self.charter.members)]
        passport = issue(member, self.charter, peer.id, "DE", CREATED_S + 10**7, float(CREATED_S))
        gate = Gate(region=passport.payload.region, label=Label.PRIVATE, min_contributors=1)
        store = self._mount(peer)
        witness = Witness(self.run_info, peer.identity, Acceptor(store), StoredChain(self.run_info, store))

        async def dispatch(stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
            match request:
                case wire.Prepare():
                    await stream.send(await witness.prepare(request, stream.remote))
                case wire.AskVote():
                    await stream.send(await witness.vote(request, stream.remote))
                case wire.CastQuality() | wire.NoQuality():
                    witness.hear(stream.remote, request)
                case wire.PushRecord(record):
                    await witness.learn(record)
                case wire.PushRestarts(documents):
                    await witness.restart(documents)
                case wire.GetStatus():
                    mark = witness.chain.position
                    await stream.send(wire.Status(mark.round, mark.digest, 0, "bootstrap", term=mark.voter_set.term))
                case _:
                    await stream.send(wire.Refusal("witness", "a witness only votes"))

        transport = AuditedTransport(self.network.transport(peer.id), Ledger(None, lambda: 0.0), gate.protocol_permit)
        server = Server(
            transport=transport,
            charter=self.charter,
            run_id=self.run_info.id,
            charter_bytes=b"",
            dispatch=dispatch,
            sink=peer.event_log.append,
            wall_clock=lambda: CREATED_S + 1000 + asyncio.get_running_loop().time(),
        )
        await transport.serve(server.handle)
        return peer

    def _machine(self, number: int) -> SimPeer:
        return self.peers.setdefault(number, SimPeer(number, peer_identity(number)))

    def _mount(self, peer: SimPeer) -> Mount:
        def on_write() -> None:
            if self.on_write is not None:
                self.on_write(peer.number)

        peer.mount = Mount(peer.disk, lambda: self.write_s(), on_write)
        peer.mount.chunks = StrictStores(self.placement)
        peer.mount.bytes_per_s = self.disk_bytes_per_s
        return peer.mount

    async def _live(self, peer: SimPeer, training_s: Callable[[], float]) -> None:
        assert peer.engine is not None
        seeds = [other.id for other in self.peers.values() if other is not peer]
        try:
            await peer.engine.start(seeds)
        except NetworkError:
            if not self.may_give_up:
                raise
            self.kill(peer.number)
            return
        if not peer.trains:
            await peer.engine.run(None, self.rounds)
            return
        trainer = FakeTrainer(peer.number + 1000 * peer.starts * self.reseeds_restarted_trainers, training_s)
        peer.starts += 1
        trainer.scores = self.scores.get(peer.number)
        trainer.scoring_s = self.scoring_s
        trainer.is_prompt = self.prompt_trainers
        trainer.overlaps_rounds = self.trainers_overlap_rounds
        self.trainers[peer.number] = trainer
        await peer.engine.run(trainer, self.rounds)

    def initial_weights(self) -> np.ndarray:
        """State 0 as a fresh array."""
        return self._base_N.copy()

    def kill(self, number: int) -> None:
        """SIGKILL: the process ends between two steps of the event loop, the disk stays."""
        peer = self.peers[number]
        self.network.kill(peer.id)
        if peer.mount is not None:
            peer.mount.die()
        if peer.task is not None and peer.engine is not None:
            peer.task.cancel()
            if peer.engine.ctx is not None:
                peer.engine.ctx.close()
            for task in peer.engine.background_tasks:
                task.cancel()

    def is_alive(self, number: int) -> bool:
        return self.network.is_alive(self.peers[number].id)

    async def until_round(self, round_number: int, *numbers: int, within_s: float = 600.0) -> None:
        """Waits until the given peers (all live ones by default) have committed a round."""
        async with asyncio.timeout(within_s):
            while True:
                live = numbers or tuple(n for n in self.peers if self.is_alive(n) and self.peers[n].engine is not None)
                for number in live:
                    task = self.peers[number].task
                    if task is not None and task.done() and not task.cancelled():
                        task.result()
                if all(self.committed(number) >= round_number for number in live):
                    return
                await asyncio.sleep(0.05)

    def committed(self, number: int) -> int:
        engine = self.peers[number].engine
        return 0 if engine is None or engine.ctx is None else engine.ctx.head.round

    def decided(self, number: int, round_number: int) -> Decided:
        """A record on a peer's disk, without verification."""
        found = Archive(self.run_info, self.peers[number].store).committed(round_number)
        assert found is not None
        return found

    async def finish(self) -> None:
        """Stops every peer that lives."""
        for number, peer in self.peers.items():
            if self.is_alive(number):
                if peer.engine is not None:
                    await peer.engine.leave()
                self.kill(number)
        tasks = [peer.task for peer in self.peers.values() if peer.task is not None]
        await asyncio.gather(*tasks, return_exceptions=True)

    def check(self) -> None:
        """Checks everything that must hold at any instant."""
        check_all(self)
