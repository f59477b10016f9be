"""The one start-up of the network, for peers, bootstrap nodes, observers and benchmarks: p2pd, transport, DHT.

A program that takes no part in a run uses `from_outside`: it dials other peers, and sends nothing but requests.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn, TypeVar
from zlib import crc32

from multiaddr import Multiaddr

from swarm import events
from swarm.chain.run import Run
from swarm.clock import monotonic_s, unix_s
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import AddressScope, host_of, parse_listen_address, port_of, scope_of, tcp_address
from swarm.net.audited import AuditedTransport
from swarm.net.daemon import Daemon
from swarm.net.dht.kademlia import KademliaDHT
from swarm.net.libp2p import LibP2PTransport
from swarm.net.offered import parse_announced, with_ports
from swarm.net.private_folder import PrivateFolder
from swarm.net.proxy import HTTPS_PORT
from swarm.net.router.forwarding import Forwarding
from swarm.net.router.gateway import default_router
from swarm.net.tasks import cancel_all
from swarm.net.tcp.port import Port
from swarm.net.transport import Transport
from swarm.node.discovery.announcements import kept_until_s
from swarm.node.discovery.charters import quiet
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.data_cap import DataCap
from swarm.node.lifecycle.paths import IDENTITY_NAME
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger

_PORTS = range(20_000, 30_000)
"""Below the ports that Linux gives to outgoing connections, which could take a peer's port while it is off."""
_PORTS_TRIED = 8
TRAFFIC_EVERY_S = 60.0
_DAY_S = 86_400
T = TypeVar("T")


@dataclass(frozen=True)
class Network:
    daemon: Daemon
    transport: LibP2PTransport
    stack: AsyncExitStack
    """Takes whatever must be closed before the transport."""
    outside: Sequence[Multiaddr] = ()
    """The chosen addresses, or else the router's that leads here."""
    forwarding: Forwarding | None = None

    def carried_bytes(self) -> int:
        return self.transport.lanes.carried_bytes + self.daemon.carried_bytes

    def router_port(self) -> int:
        """The port that the router has agreed to forward to this node; 0 for none."""
        return 0 if self.forwarding is None or self.forwarding.mapping is None else self.forwarding.mapping.port

    async def join_dht(
        self, run_now: Callable[[], Run], seeds: Sequence[PeerId], *, is_dialable: bool = True
    ) -> KademliaDHT:
        """Joins the run's DHT through connected peers. `run_now` gives the rules by which entries are judged."""

        def accept(peer: PeerId, data: bytes) -> float | None:
            return kept_until_s(data, peer, run_now(), unix_s())

        transport = self.transport
        dht = await KademliaDHT.create(transport.p2p, run_now().id, accept, (), is_dialable=is_dialable)
        self.stack.push_async_callback(dht.close)
        dht.may_ask = lambda peer: not transport.proxy or peer in transport.tunnelled
        await dht.enter(seeds)
        return dht


@asynccontextmanager
async def open_network(
    identity: Path,
    listen: Sequence[Multiaddr],
    say: Callable[[str], None] = quiet,
    *,
    usual_port: int = 0,
    outside: Sequence[Multiaddr] = (),
    forward_port: bool = False,
) -> AsyncGenerator[Network]:
    """Runs p2pd with the key file `identity`. With an empty `listen`, no other machine can dial it.

    Args:
        usual_port: stands for port 0 in `listen`. Without it the port follows from the key, so it never changes.
        outside: hosts that lead here and are not the machine's own, with a port or without.
        forward_port: whether to ask the router to forward the port.

    Raises:
        NetworkError: an address cannot be listened on, or the daemon does not start.
    """
    async with AsyncExitStack() as stack:
        first = crc32(Identity.load(identity).peer_id.encode()) % (len(_PORTS) - _PORTS_TRIED)
        preferred = [*filter(None, [usual_port]), *_PORTS[first : first + _PORTS_TRIED]]
        port = Port(listen, preferred)
        stack.push_async_callback(port.close)
        if usual_port and listen and not port_of(listen) and port.number != usual_port:
            say(f"another program has this peer's usual port {usual_port}: listening on {port.number} this time")
        forwarding = None
        if forward_port:
            forwarding = await stack.enter_async_context(Forwarding(port.number, default_router, say))
        if forwarding is not None and (mapping := forwarding.mapping) is not None:
            outside = with_ports(outside or [tcp_address(mapping.host, mapping.port)], mapping.port)
        outside = with_ports(outside, port.number)
        announce = _for_daemons([*outside, *(tcp_address(*each) for each in port.addresses())])
        daemon = await Daemon.start(identity=identity, listen=[port.daemon_address], announce=announce, say=say)
        stack.callback(daemon.stop)
        transport = await LibP2PTransport.attach(daemon.control, port, say)
        transport.outside = outside
        stack.push_async_callback(transport.close)
        yield Network(daemon, transport, stack, outside, forwarding)


@asynccontextmanager
async def open_peer_network(
    identity: Path, config: NodeConfig, usual_port: int, say: Callable[[str], None]
) -> AsyncGenerator[Network]:
    """`open_network` with a peer's settings."""
    listen = [parse_listen_address(text) for text in config.listen]
    outside = parse_announced(config.announce or [*filter(None, [config.seen_host])])
    async with open_network(
        identity, listen, say, usual_port=usual_port, outside=outside, forward_port=config.forward_port
    ) as network:
        if config.monthly_bytes:
            counting = DataCap(Path(config.state), config.monthly_bytes).count(network.carried_bytes)
            network.stack.push_async_callback(cancel_all, asyncio.create_task(counting))
        yield network


def _for_daemons(addresses: Sequence[Multiaddr]) -> Sequence[Multiaddr]:
    """Leaves IPv6 out where IPv4 may do: daemons would prefer it, unlike `LibP2PTransport.connect`.

    Names on port 443 are left out too. A daemon behind a proxy would look them up before every dial, in vain and for
    20 seconds or more. Other nodes still dial them, by the announcement.
    """
    addresses = [address for address in addresses if host_of(address) or port_of([address]) != HTTPS_PORT]
    ipv4 = [address for address in addresses if not str(address).startswith("/ip6/")]
    return ipv4 if any(scope_of(address) != AddressScope.MACHINE for address in ipv4) else addresses


async def report_traffic(network: Network, round_s: float, sink: events.Sink) -> NoReturn:
    """Measures a node's traffic in both directions. The ledger has only sent frames, and none of libp2p's upkeep.

    Start this once the node has the Shared Base, so that its download is no part of the daily rate.

    Args:
        round_s: the charter's length of a round, or 0. Traffic comes in bursts, so only whole rounds give its rate.
    """
    began_s, before = monotonic_s(), network.carried_bytes()
    while True:
        await asyncio.sleep(max(TRAFFIC_EVERY_S, round_s))
        total = network.carried_bytes()
        sink(events.Traffic(bytes=total, bytes_per_day=round((total - before) * _DAY_S / (monotonic_s() - began_s))))


def strangers_door(transport: Transport, ledger: Ledger, needs: str = "") -> AuditedTransport:
    """A transport for a program without a charter, or without a part in its run: only requests leave, all on record.

    `needs` is the release that the charter asks for, once there is a charter.
    """
    gate = Gate(region="", label=Label.PRIVATE, min_contributors=wire.MAX_PEERS)
    return AuditedTransport(transport, ledger, gate.protocol_permit, needs)


async def from_outside(
    identity: Path, work: Callable[[Network], Coroutine[Any, Any, T]], listen: Sequence[Multiaddr] = ()
) -> T:
    """Runs `work` over a daemon with the key file `identity`, and returns its result. The daemon ends with it.

    Other peers may dial the daemon at `listen` meanwhile; by default none can.

    Raises:
        NetworkError: the daemon does not start, or dies before `work` is done.
    """
    async with open_network(identity, listen) as network:
        return await network.daemon.during(work(network))


@contextmanager
def fresh_identity() -> Generator[Path]:
    """The key file of a new identity, removed at the end of the block."""
    folder = PrivateFolder()
    try:
        path = folder.path / IDENTITY_NAME
        Identity.generate().save(path)
        yield path
    finally:
        folder.remove()
