"""Runs a whole swarm in one process: real engines and fake trainers on the in-memory network, in virtual time.

Virtual time jumps ahead whenever all tasks wait, so a test may sleep for minutes at no cost, and a seed reproduces a
run exactly. A test takes a charter from `tests.charters`, starts peers in a `Simulation`, and injects faults. At the
end, `Simulation.check` verifies the invariants that tests/simulated/chaos/invariants.py lists.

Peers are known by their *number*, from which their key follows. The *genesis peers* are those that the charter names
as the first voters: numbers 0, 1 and so on. Peer n belongs to member n modulo the number of members.
"""

import asyncio
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache

import msgspec
import numpy as np

from benchmarks.memory_network import Link, MemoryDHT, MemoryNetwork
from swarm import events
from swarm.chain.records import Decided
from swarm.chain.run import Run
from swarm.charter.admission import Refused
from swarm.charter.manifest import (
    Charter,
    Region,
)
from swarm.charter.passport import Passport, SignedPassport, issue, volunteer
from swarm.charter.passport import decode as decode_passport
from swarm.charter.signing import check_not_expired
from swarm.charter.sizes import fragments_of
from swarm.compat.charters import min_release
from swarm.errors import NetworkError, PassportError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.server import Server
from swarm.net.transport import DHT, Transport
from swarm.node.discovery.charters import apply_documents
from swarm.node.engine import Engine
from swarm.node.training.interface import Update
from swarm.round.votes.acceptor import Acceptor
from swarm.round.votes.witness import Witness
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.storage.head import Head
from swarm.storage.history import History
from swarm.storage.kept_bases import KeptBases
from swarm.storage.memory_store import MemoryStore
from swarm.storage.placement import IN_MEMORY
from swarm.storage.resume import initial_outer_state, initial_state_leaves
from swarm.storage.stored_chain import Archive, StoredChain
from swarm.vector.digest import state_digest
from swarm.vector.grid import Readable
from tests.simulated.chaos.disk import Disk, Mount
from tests.simulated.chaos.invariants import check_all
from tests.simulated.chaos.strict_chunk_stores import StrictStores

CREATED_S = 1_750_000_000
"""The Unix time at which simulated charters are created."""
AGE_AT_START_S = 1000
"""The charter's age when virtual time is zero."""
ELEMENTS = 3000
"""The default number of parameters of the model."""
UPDATE_TOKENS = 1000
"""The tokens that a fake trainer claims for each update."""
MEMBER_KEYS = tuple(Identity.from_seed(bytes([200, n]) + bytes(30)) for n in range(200))
"""The members' keys. Member 0 is also the founder."""
REGIONS = (Region(name="eu", jurisdictions=("DE",)), Region(name="asia", jurisdictions=("JP",)))


@cache
def peer_identity(number: int) -> Identity:
    """Return the key of the peer with this number."""
    return Identity.from_seed(bytes([100, number % 256, number // 256]) + bytes(29))


def with_initial_state_digest(charter: Charter) -> Charter:
    """Return the charter with its digest of the initial state recomputed, as a new outer optimizer or grid requires."""
    run = Run(charter)
    elements = run.grid.elements
    digest = state_digest(run.grid, initial_weights(elements), run.outer_optimizer.zero_state(elements))
    model = msgspec.structs.replace(charter.model, state_digest=digest.hex())
    return msgspec.structs.replace(run.charter, model=model)


def initial_weights(elements: int) -> np.ndarray:
    """Return the weights from which every simulated run of this size starts."""
    return np.random.default_rng(7).standard_normal(elements).astype(np.float32)


class FakeTrainer:
    """A trainer without a model. Its only step of a round takes `seconds()` of virtual time."""

    def __init__(self, seed: int, seconds: Callable[[], float]) -> None:
        self._random = np.random.default_rng(seed)
        self._seconds = seconds
        self._step: asyncio.Task[None] | None = None
        self._step_s = 0.0
        self._has_stepped = False
        """Whether a step is finished but not yet part of an update."""
        self._head: Head | None = None
        self._coming: asyncio.Future[Update] | None = None
        """The update that the node is waiting for."""
        self.is_prompt = False
        """Whether its steps are short, so that it hands over its update at once when it is asked."""
        self.overlaps_rounds = False
        """Whether it begins the next step as soon as it has handed over an update."""
        self.scoring_s: Callable[[], float] = lambda: 0.0
        self.scores: Callable[[np.ndarray], float | None] | None = None
        """Computes the loss of a base. It is None if the trainer has no held-out data."""

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> asyncio.Future[Update]:
        if self._head is not None:
            self._head.release()
        self._head = head.pin()
        coming = asyncio.get_running_loop().create_future()
        self._coming = coming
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
        """Return the update for the round after `head`: a tenth of the base plus noise, so that the base shrinks."""
        noise_N = self._random.standard_normal(head.base_N.size).astype(np.float32)
        update_N = head.base_N[:] * np.float32(0.1) + noise_N * np.float32(0.01)

        charter = head.rules.charter
        if charter.training.fragments > 1:
            # The node expects the round's fragment at the front of the vector.
            fragments = fragments_of(charter)
            for in_model, in_fragment in fragments.chunk_slices(fragments.of_round(head.round + 1)):
                update_N[in_fragment] = update_N[in_model]

        tokens_per_s = 0.0
        if charter.training.target_tokens and self._step_s:
            tokens_per_s = UPDATE_TOKENS / self._step_s
        step_s = 0.0 if charter.training.due == "steps" else self._step_s
        return Update(update_N, UPDATE_TOKENS, tokens_per_s, step_s=step_s)

    async def release(self) -> None:
        is_training_ahead = self.overlaps_rounds and not self.is_at_work
        # In timed rounds, an overdue update is still handed over at the end of the step.
        if self._head is None or not self._head.rules.charter.training.round_seconds:
            self._coming = None
        if is_training_ahead:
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
    """One simulated machine. Its identity, disk and event log outlive its process."""

    number: int
    identity: Identity
    disk: Disk = field(default_factory=Disk)
    mount: Mount | None = None
    """The current process's handle on the disk."""
    engine: Engine | None = None
    task: asyncio.Task[None] | None = None
    event_log: list[events.AnyEvent] = field(default_factory=list)
    on_event: Callable[[events.AnyEvent], None] | None = None
    trains: bool = True
    starts: int = 0
    """How many trainers this machine has started."""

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
        """Return the events of one kind that this peer has emitted so far."""
        return [event for event in self.event_log if isinstance(event, kind)]


class Simulation:
    """A network, a DHT and the peers of one run. With `rounds`, every peer stops after that round."""

    may_defer_writes = False
    """Whether trainers behave like those on a run's own text, which keep large rounds off their disks."""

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
        self.never_resting: set[int] = set()
        """Peers whose trainers continue while the run rests, as a user's own loop does."""
        self.ignoring_refusal: set[int] = set()
        """Peers that start although the rules do not admit them, which unmodified software would not do."""
        self.may_give_up = False
        """Whether a newcomer may end because no peer could give it a state, as after half a minute of trying."""
        self.errors: list[BaseException] = []
        """Errors that ended engines. Any of them is a bug, unless the test has caused it."""
        self._base_N = initial_weights(charter.model.parameters)
        self.on_write: Callable[[int], None] | None = None
        """Is called with a peer's number before and after each of its disk writes, so that a test can kill it there."""
        self.write_s: Callable[[], float] = lambda: 0.0
        """How long a disk write takes."""
        self.disk_bytes_per_s = math.inf
        self.placement = IN_MEMORY
        self.scores: dict[int, Callable[[np.ndarray], float | None]] = {}
        """How a peer's trainer scores a base, by the peer's number. Other peers have no held-out data."""
        self.trainers: dict[int, FakeTrainer] = {}
        self.scoring_s: Callable[[], float] = lambda: 0.0
        """How long a trainer takes to score a base."""
        self.skipped_s = 0.0
        """Is added to the wall clocks of all peers, so that a test can let weeks pass."""
        self.prompt_trainers = False
        """Whether trainers hand over their update as soon as they are asked, instead of finishing a long step."""
        self.reseeds_restarted_trainers = False
        """Whether a restarted trainer makes other updates than before, like one whose sampler has moved on."""
        self.trainers_overlap_rounds = charter.training.round_seconds > 0 and not charter.training.waits
        self.training_s: Callable[[], float] = lambda: self.random.uniform(0.5, 1.5)
        """How long a trainer takes for an update, unless `start` is given another time."""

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
        kept_bases: KeptBases | None = None,
        is_admitted: bool = False,
        passport: SignedPassport | None = None,
    ) -> SimPeer:
        """Start a peer, or restart it with its old disk. Genesis peers hold the initial weights from the beginning.

        Args:
            number: The peer's number.
            dialable: False for a peer behind NAT, which others cannot connect to.
            jurisdiction: Where the peer is, which decides its region.
            training_s: Returns how long the peer's next update takes.
            skew_s: How far the peer's wall clock is ahead.
            policy: The peer's data policy. Without one, its data is open.
            ledger: The peer's ledger. Without one, only totals are kept.
            expires_in_s: When the passport expires, counted from the charter's creation (see `AGE_AT_START_S`).
            trains: False for an auxiliary peer, which averages and votes but has no trainer.
            is_part_time: Whether the peer announces that it is not always on.
            history: Keeps an auxiliary peer's older checkpoints.
            kept_bases: Keeps the bases from before the peer's data counted.
            is_admitted: Whether a peer that would be a volunteer has a member's passport instead.
            passport: The peer's passport, if it is not to get the usual one.
        """
        peer = self._machine(number)
        ledger = ledger or Ledger(None, lambda: 0.0)
        if number < len(self.charter.genesis.peers) and not peer.store.snapshots():
            base_N = self.initial_weights()
            assert initial_state_leaves(self.run_info, base_N)
            await peer.store.save_snapshot(0, (base_N, *initial_outer_state(self.run_info)))

        expires_s = CREATED_S + expires_in_s
        is_volunteer = self.charter.quorum.kind == "committee" and number >= len(self.charter.genesis.peers)
        if passport is None and self.charter.members and (is_admitted or not is_volunteer):
            member = MEMBER_KEYS[number % len(self.charter.members)]
            passport = issue(member, self.charter, peer.id, jurisdiction, expires_s, float(CREATED_S))
        elif passport is None:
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
            transport=self.transport_for(peer, dialable=dialable),
            dht=self.dht_for(peer),
            ledger=ledger,
            gate=gate,
            store=self._mount(peer),
            sink=peer.log_event,
            wall_clock=lambda: CREATED_S + AGE_AT_START_S + skew_s + self.skipped_s + asyncio.get_running_loop().time(),
            is_dialable=dialable,
            is_part_time=is_part_time,
            history=history,
            kept_bases=kept_bases,
            may_defer_writes=self.may_defer_writes and trains and kept_bases is None,
        )
        peer.trains = trains
        peer.task = asyncio.create_task(self._live(peer, training_s or self.training_s))
        peer.task.add_done_callback(self._note_error)
        return peer

    def transport_for(self, peer: SimPeer, *, dialable: bool) -> Transport:
        """Return the access to the network for a peer's new process. A subclass may put a layer in between."""
        return self.network.transport(peer.id, dialable=dialable)

    def dht_for(self, peer: SimPeer) -> DHT:
        """Return the access to the DHT for a peer's new process."""
        return self.dht.of(peer.id)

    def _note_error(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.errors.append(error)

    async def start_witness(self, number: int) -> SimPeer:
        """Start or restart a witness, which is a voter without a model."""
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
                case wire.AskEndorsement():
                    await stream.send(await witness.endorse(request, stream.remote))
                case wire.AskVote():
                    await stream.send(await witness.vote(request, stream.remote))
                case wire.CastQuality() | wire.NoQuality():
                    witness.hear(stream.remote, request)
                case wire.PushRecord(record):
                    await witness.learn(record)
                case wire.PushRestarts(documents):
                    await witness.restart(documents)
                case wire.GetStatus():
                    await stream.send(witness.status(request, stream.remote))
                case _:
                    await stream.send(wire.Refusal("witness", "a witness only votes"))

        transport = AuditedTransport(
            self.network.transport(peer.id), Ledger(None, lambda: 0.0), gate.protocol_permit, min_release(self.charter)
        )
        server = Server(
            transport=transport,
            charter=self.charter,
            run_id=self.run_info.id,
            charter_bytes=b"",
            dispatch=dispatch,
            sink=peer.event_log.append,
            wall_clock=lambda: CREATED_S + AGE_AT_START_S + asyncio.get_running_loop().time(),
        )
        await transport.serve(server.handle)
        return peer

    def _machine(self, number: int) -> SimPeer:
        """Return the machine with this number, creating it if it is new."""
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
        """Run a peer's process from its first contact to its last round."""
        assert peer.engine is not None
        seeds = [other.id for other in self.peers.values() if other is not peer]
        await self._load_rules(peer)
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

        trainer_seed = peer.number
        if self.reseeds_restarted_trainers:
            trainer_seed += 1000 * peer.starts
        trainer = FakeTrainer(trainer_seed, training_s)
        peer.starts += 1
        trainer.scores = self.scores.get(peer.number)
        trainer.scoring_s = self.scoring_s
        trainer.is_prompt = self.prompt_trainers
        trainer.overlaps_rounds = self.trainers_overlap_rounds
        self.trainers[peer.number] = trainer
        await peer.engine.run(trainer, self.rounds, may_rest=peer.number not in self.never_resting)

    async def _load_rules(self, peer: SimPeer) -> None:
        """Derive the rules as a starting node does: from the founding charter, its disk and other peers' documents.

        Raises:
            CharterError: By those rules, the run has expired.
            PassportError: They do not admit this peer.
        """
        assert peer.engine is not None
        assert peer.mount is not None
        answers: list[wire.DocumentsAre] = []
        for other in self.peers.values():
            is_reachable = other.id in self.network.handlers and self.network.connected(peer.id, other.id)
            if is_reachable and other.engine is not None:
                answers.append(other.engine.server.documents_answer())
        run = await apply_documents(self.run_info, answers, peer.mount)
        if peer.number in self.ignoring_refusal:
            return

        now_s = peer.engine.server.wall_clock()
        if peer.trains:  # A server also starts after the run's end, to serve its model.
            check_not_expired(run.charter, now_s)
        verdict = run.rules.admit(decode_passport(peer.engine.passport.encoded()), peer.id, now_s)
        if isinstance(verdict, Refused):
            raise PassportError(f"the charter refuses this passport: {verdict.reason.value}")

    def initial_weights(self) -> np.ndarray:
        """Return a fresh copy of the initial weights."""
        return self._base_N.copy()

    def kill(self, number: int) -> None:
        """Kill a peer as SIGKILL does: its process ends between two steps of the event loop, and its disk stays."""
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
        """Wait until the given peers (by default all live ones) have committed a round, and raise if one crashes."""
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
        """Return the last round that a peer has committed."""
        engine = self.peers[number].engine
        return 0 if engine is None or engine.ctx is None else engine.ctx.head.round

    def decided(self, number: int, round_number: int) -> Decided:
        """Return the record of a round from a peer's disk, without verifying it."""
        decided = Archive(self.run_info, self.peers[number].store).committed(round_number)
        assert decided is not None
        return decided

    async def finish(self) -> None:
        """Stop all live peers."""
        for number, peer in self.peers.items():
            if self.is_alive(number):
                if peer.engine is not None:
                    await peer.engine.leave()
                self.kill(number)
        tasks = [peer.task for peer in self.peers.values() if peer.task is not None]
        await asyncio.gather(*tasks, return_exceptions=True)

    def check(self) -> None:
        """Check the invariants that must hold at any instant."""
        check_all(self)
