"""A stand-in for a bootstrap node's server on the in-memory network. It serves a charter, amendments and records."""

import asyncio
from dataclasses import dataclass

from benchmarks.memory_network import MemoryNetwork
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.manifest import Charter
from swarm.charter.passport import Passport
from swarm.charter.signing import SignedCharter, sign_charter
from swarm.identity.key import Identity
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.calls import Caller
from swarm.net.server import Server
from swarm.node.discovery.network import request_only_transport
from swarm.node.reporting.observer_service import ObserverService
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger
from tests.simulation import CREATED_S, MEMBER_KEYS

NOW_S = CREATED_S + 1000.0


def wall_clock() -> float:
    """One clock for all peers, which moves with the loop's time."""
    return NOW_S + asyncio.get_running_loop().time()


@dataclass
class BootstrapStandIn:
    """A bootstrap node's server, whose answers a test can change while it runs."""

    network: MemoryNetwork
    identity: Identity
    charter: Charter
    documents: tuple[bytes, ...] = ()
    records: tuple[bytes, ...] = ()
    observed: int = 0
    """How often callers have asked to observe."""

    async def open(self) -> None:
        run = Run(self.charter)
        gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)
        transport = AuditedTransport(
            self.network.transport(self.identity.peer_id), Ledger(None, lambda: 0.0), gate.protocol_permit
        )
        observer_service = ObserverService(
            run=run,
            gate=gate,
            head=lambda: len(self.records),
            load_record=lambda number: self.records[number - 1],
            status=None,
            wall_clock=wall_clock,
        )

        async def observe(stream: AuditedStream, request: wire.Observe, is_admitted: bool) -> None:
            self.observed += 1
            await observer_service.answer(stream, request, is_admitted)

        async def dispatch(stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
            raise AssertionError(f"nobody asks for {type(request).__name__} here")

        signed = sign_charter(SignedCharter(charter=self.charter), MEMBER_KEYS[0])
        server = Server(
            transport=transport,
            charter=self.charter,
            run_id=run.id,
            charter_bytes=files.encode_toml(signed).encode(),
            dispatch=dispatch,
            sink=lambda event: None,
            wall_clock=wall_clock,
            observe=observe,
            documents=lambda: self.documents,
        )
        await transport.serve(server.handle)


def make_request_only_caller(network: MemoryNetwork, identity: Identity, hello: wire.Hello) -> Caller:
    """A caller that takes no part, and may send requests only."""
    return Caller(request_only_transport(network.transport(identity.peer_id), Ledger(None, lambda: 0.0)), hello)
