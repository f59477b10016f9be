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
    """Return the Unix time of all peers in a test, which moves with the event loop's time."""
    return NOW_S + asyncio.get_running_loop().time()


@dataclass
class BootstrapStandIn:
    """A bootstrap node's server, whose answers a test can change while it runs."""

    network: MemoryNetwork
    identity: Identity
    charter: Charter
    documents: tuple[bytes, ...] = ()
    """The signed amendments and revocations that it offers."""
    records: tuple[bytes, ...] = ()
    """The commit records that it offers, from round 1 on."""
    observe_requests: int = 0
    """How often observers have asked it for the run's state."""
    heads: tuple[wire.Sealed, ...] = ()
    certified_length: int = 0

    @property
    def held(self) -> tuple[bytes, ...]:
        return self.documents

    async def open(self) -> None:
        """Start serving."""
        run = Run(self.charter)
        gate = Gate(region="eu", label=Label.OPEN, min_contributors=1)
        ledger = Ledger(path=None, clock=lambda: 0.0)
        transport = AuditedTransport(self.network.transport(self.identity.peer_id), ledger, gate.protocol_permit)
        observer_service = ObserverService(
            run_now=lambda: run,
            gate=gate,
            head=lambda: len(self.records),
            load_record=lambda round_number: self.records[round_number - 1],
            status=None,
            wall_clock=wall_clock,
        )

        async def answer_observer(stream: AuditedStream, request: wire.Observe, is_admitted: bool) -> None:
            self.observe_requests += 1
            await observer_service.answer(stream, request, is_admitted)

        async def fail_on_other_requests(stream: AuditedStream, request: wire.Request, passport: Passport) -> None:
            raise AssertionError(f"unexpected request: {type(request).__name__}")

        signed_charter = sign_charter(SignedCharter(charter=self.charter), MEMBER_KEYS[0])
        server = Server(
            transport=transport,
            charter=self.charter,
            run_id=run.id,
            charter_bytes=files.encode_toml(signed_charter).encode(),
            dispatch=fail_on_other_requests,
            sink=lambda event: None,
            wall_clock=wall_clock,
            observe=answer_observer,
            documents=self,
        )
        await transport.serve(server.handle)


def make_request_only_caller(network: MemoryNetwork, identity: Identity, hello: wire.Hello) -> Caller:
    """Return the caller of a client that takes no part in the run, and may send only requests."""
    ledger = Ledger(path=None, clock=lambda: 0.0)
    return Caller(request_only_transport(network.transport(identity.peer_id), ledger), hello)
