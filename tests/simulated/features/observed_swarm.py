"""A server that shows a simulated run to observers, who watch it without taking part, and a client that observes it."""

from collections.abc import Sequence

from benchmarks.memory_network import MemoryDHT
from swarm import events
from swarm.chain.run import Run
from swarm.charter.passport import Passport
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.calls import Caller
from swarm.net.server import Server
from swarm.node.reporting.observer_service import ObserverService, PeerStatus
from swarm.observer.watcher import Watcher
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from swarm.telemetry.facts import Facts, apply
from swarm.telemetry.seen import Seen
from swarm.telemetry.view import View, view
from tests.simulation import CREATED_S, Simulation
from tests.unit.telemetry.sample_run import make_run_events

NOW_S = CREATED_S + 1000.0
OBSERVER = Identity.from_seed(bytes([7] * 32))
HOST = Identity.from_seed(bytes([8] * 32))


class ObservedServer:
    """Serves the records of the simulation's peer 0 up to round `head`, and the status of a peer with sample events.

    `label` is that of the server's data, and decides what it may show.
    """

    def __init__(self, simulation: Simulation, label: Label = Label.OPEN, head: int = 3) -> None:
        self.run = Run(simulation.charter)
        self.run_now = self.run
        """The run under its current rules, which a test may replace."""
        self.network = simulation.network
        self.ledger = Ledger(path=None, clock=lambda: 0.0)
        self.protocol_requests: list[wire.Request] = []
        """The requests that got past admission, to the handlers that only participants may reach."""
        self.server_events: list[events.AnyEvent] = []
        self.facts = Facts()
        """What the observer has learnt so far."""

        self.status = PeerStatus(self.run, HOST)
        for sample in make_run_events():
            if not isinstance(sample.event, events.RoundCommitted):  # those would contradict the records
                self.status.see(sample.at, sample.event)

        gate = Gate(region="eu", label=label, min_contributors=1)
        observer_service = ObserverService(
            run_now=lambda: self.run_now,
            gate=gate,
            head=lambda: head,
            load_record=simulation.peers[0].store.load_record,
            status=self.status,
            wall_clock=lambda: NOW_S,
        )
        self._transport = AuditedTransport(self.network.transport(HOST.peer_id), self.ledger, gate.protocol_permit)
        self.server = Server(
            transport=self._transport,
            charter=simulation.charter,
            run_id=self.run.id,
            charter_bytes=b"",
            dispatch=self._dispatch,
            sink=self.server_events.append,
            wall_clock=lambda: NOW_S,
            observe=observer_service.answer,
        )

    async def listen(self) -> None:
        await self._transport.serve(self.server.handle)

    def caller(self, passport: bytes) -> Caller:
        """Return the observer's client, which shows this passport. An empty one makes it a stranger."""
        gate = Gate(region="", label=Label.PRIVATE, min_contributors=99)
        ledger = Ledger(path=None, clock=lambda: 0.0)
        transport = AuditedTransport(self.network.transport(OBSERVER.peer_id), ledger, gate.protocol_permit)
        return Caller(transport, wire.Hello(self.run.id, passport))

    async def observe(self, passport: bytes, polls: int = 3, *, is_member: bool = False) -> View:
        """Poll the server, and return what a dashboard would then show."""

        async def connect(peer: PeerId, addresses: Sequence[str]) -> None:
            """The in-memory network needs no connections."""

        watcher = Watcher(
            run=self.run,
            caller=self.caller(passport),
            dht=MemoryDHT().of(OBSERVER.peer_id),
            entries=[HOST.peer_id],
            on_observation=self._learn,
            wall_clock=lambda: NOW_S,
            connect=connect,
            is_member=is_member,
        )
        await watcher.keep_watching(polls)
        return view(self.facts, NOW_S)

    def _learn(self, observation: Seen) -> None:
        self.facts = apply(self.facts, observation)

    async def _dispatch(self, stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
        self.protocol_requests.append(request)
