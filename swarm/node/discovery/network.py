"""The one start-up of the network, for peers, bootstrap nodes, observers and benchmarks: p2pd, transport, DHT."""

from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from zlib import crc32

from multiaddr import Multiaddr

from swarm.chain.run import Run
from swarm.clock import unix_s
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net.addresses import Reaches, host_of, parse_listen_address, port_of, reach_of, tcp_address
from swarm.net.daemon import Daemon
from swarm.net.dht.kademlia import KademliaDHT
from swarm.net.libp2p import LibP2PTransport
from swarm.net.offered import parse_announced, with_ports
from swarm.net.proxy import HTTPS_PORT
from swarm.net.router.forwarding import Forwarding
from swarm.net.router.gateway import default_gateway
from swarm.net.tcp.port import Port
from swarm.node.discovery.announcements import kept_until_s
from swarm.node.discovery.charters import quiet
from swarm.node.lifecycle.config import NodeConfig

_PORTS = range(20_000, 30_000)
"""Below the ports that Linux gives to outgoing connections, which could take a peer's port while it is off."""
_PORTS_TRIED = 8


@dataclass(frozen=True)
class Network:
    daemon: Daemon
    transport: LibP2PTransport
    stack: AsyncExitStack
    """Takes whatever must be closed before the transport."""
    outside: Sequence[Multiaddr] = ()
    """The chosen addresses, or else the router's that leads here."""
    forwarding: Forwarding | None = None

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
            forwarding = await stack.enter_async_context(Forwarding(port.number, default_gateway, say))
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


def open_peer_network(
    identity: Path, config: NodeConfig, usual_port: int, say: Callable[[str], None]
) -> AbstractAsyncContextManager[Network]:
    """`open_network` with a peer's settings."""
    listen = [parse_listen_address(text) for text in config.listen]
    outside = parse_announced(config.announce or [*filter(None, [config.seen_host])])
    return open_network(identity, listen, say, usual_port=usual_port, outside=outside, forward_port=config.forward_port)


def _for_daemons(addresses: Sequence[Multiaddr]) -> Sequence[Multiaddr]:
    """Leaves IPv6 out where IPv4 may do: daemons would prefer it, unlike `LibP2PTransport.connect`.

    Names on port 443 are left out too. A daemon behind a proxy would look them up before every dial, in vain and for
    20 seconds or more. Other nodes still dial them, by the announcement.
    """
    addresses = [address for address in addresses if host_of(address) or port_of([address]) != HTTPS_PORT]
    ipv4 = [address for address in addresses if not str(address).startswith("/ip6/")]
    return ipv4 if any(reach_of(address) != Reaches.MACHINE for address in ipv4) else addresses
