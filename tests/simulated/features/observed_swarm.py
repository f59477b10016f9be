"""A simulated swarm that an observer watches."""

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
    """A server that shows the records of a run of three rounds, and a client that observes it."""

    def __init__(self, simulation: Simulation, label: Label = Label.OPEN, head: int = 3) -> None:
        self.run = Run(simulation.charter)
        self.network = simulation.network
        self.ledger = Ledger(None, lambda: 0.0)
        self.dispatched: list[wire.Request] = []
        self.refused: list[events.AnyEvent] = []
        gate = Gate(region="eu", label=label, min_contributors=1)
        portrait = self.portrait = PeerStatus(self.run, HOST)
        for seen in make_run_events():
            if not isinstance(seen.event, events.RoundCommitted):  # of other rounds than the records'
                portrait.see(seen.at, seen.event)
        observer_service = ObserverService(
            run=self.run,
            gate=gate,
            head=lambda: head,
            load_record=simulation.peers[0].store.load_record,
            status=portrait,
            wall_clock=lambda: NOW_S,
        )
        self.door = AuditedTransport(self.network.transport(HOST.peer_id), self.ledger, gate.protocol_permit)
        self.server = Server(
            transport=self.door,
            charter=simulation.charter,
            run_id=self.run.id,
            charter_bytes=b"",
            dispatch=self._dispatch,
            sink=self.refused.append,
            wall_clock=lambda: NOW_S,
            observe=observer_service.answer,
        )
        self.facts = Facts()

    async def _dispatch(self, stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
        self.dispatched.append(request)

    def caller(self, shown: bytes) -> Caller:
        gate = Gate(region="", label=Label.PRIVATE, min_contributors=99)
        transport = AuditedTransport(
            self.network.transport(OBSERVER.peer_id), Ledger(None, lambda: 0.0), gate.protocol_permit
        )
        return Caller(transport, wire.Hello(self.run.id, shown))

    def take(self, seen: Seen) -> None:
        self.facts = apply(self.facts, seen)

    async def look(self, shown: bytes, times: int = 3) -> View:
        async def connect(peer: PeerId, addresses: Sequence[str]) -> None:
            return

        watcher = Watcher(
            run=self.run,
            caller=self.caller(shown),
            dht=MemoryDHT().of(OBSERVER.peer_id),
            entries=[HOST.peer_id],
            on_observation=self.take,
            wall_clock=lambda: NOW_S,
            connect=connect,
        )
        await watcher.keep_watching(times)
        return view(self.facts, NOW_S)
