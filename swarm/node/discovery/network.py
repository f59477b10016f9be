"""Starts the real network (the libp2p daemon, the transport and the DHT) for peers, servers, observers and benchmarks.

A machine without the daemon gets a transport that only dials out, and imports no module that needs hivemind.

A program that takes no part in a run uses `run_as_client`. It dials other peers, and sends nothing but requests.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn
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
from swarm.net.base_transport import DHT_PROTOCOL
from swarm.net.daemon import Daemon, has_daemon, require_daemon
from swarm.net.dht.delegated import DelegatedDHT
from swarm.net.dht.validation import Accept
from swarm.net.dial_out import DialOutTransport
from swarm.net.offered import parse_announced, with_ports
from swarm.net.private_folder import PrivateFolder
from swarm.net.proxy import HTTPS_PORT
from swarm.net.router.forwarding import Forwarding
from swarm.net.router.gateway import default_router
from swarm.net.tasks import cancel_all
from swarm.net.tcp.port import Port
from swarm.net.transport import NodeDHT, Transport
from swarm.node.discovery.address_book import addresses_of
from swarm.node.discovery.announcements import kept_until_s, read_announcement
from swarm.node.discovery.charters import quiet
from swarm.node.discovery.node_transport import NodeTransport
from swarm.node.lifecycle.config import ANY_PORT, NodeConfig
from swarm.node.lifecycle.data_cap import DataCap
from swarm.node.lifecycle.paths import IDENTITY_NAME
from swarm.sovereignty.gate import Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.ledger import Ledger

if TYPE_CHECKING or has_daemon():
    from swarm.net.dht.kademlia import KademliaDHT
    from swarm.net.dht.service import DHTService
    from swarm.net.libp2p import LibP2PTransport

_PORTS = range(20_000, 30_000)
"""The default ports. They are below Linux's range for outgoing connections, which could take an offline peer's port."""
_PORTS_TRIED = 8
TRAFFIC_EVERY_S = 60.0
_DAY_S = 86_400


@dataclass(frozen=True)
class Network:
    """A running transport, and its libp2p daemon if this machine has one."""

    daemon: Daemon | None
    transport: NodeTransport
    stack: AsyncExitStack
    """The place to register anything that must be closed before the transport."""
    outside: Sequence[Multiaddr] = ()
    """The external addresses that lead here: those that the user chose, or else the router's."""
    forwarding: Forwarding | None = None

    def carried_bytes(self) -> int:
        """Return the bytes sent and received so far, both on direct connections and through the daemon."""
        daemon_bytes = 0 if self.daemon is None else self.daemon.carried_bytes
        return self.transport.carried_bytes + daemon_bytes

    async def watch(self) -> NoReturn:
        """Raise NetworkError as soon as the daemon ends. Without a daemon, wait for ever."""
        while self.daemon is None:
            await asyncio.Event().wait()
        await self.daemon.watch()

    async def during[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` and return its result. Raises NetworkError if the daemon ends first."""
        if self.daemon is None:
            return await work
        return await self.daemon.during(work)

    def router_port(self) -> int:
        """Return the port that the router has agreed to forward to this node, or 0 if there is none."""
        if self.forwarding is None or self.forwarding.mapping is None:
            return 0
        return self.forwarding.mapping.port

    async def join_dht(
        self, run_now: Callable[[], Run], seeds: Sequence[PeerId], *, is_dialable: bool = True
    ) -> NodeDHT:
        """Join the run's DHT through peers that are already connected. `run_now` supplies the rules for its entries."""

        def accept(peer: PeerId, data: bytes) -> float | None:
            return kept_until_s(data, peer, run_now(), unix_s())

        if isinstance(self.transport, DialOutTransport):
            dht = DelegatedDHT(self.transport, accept)
            self.stack.push_async_callback(dht.close)
            self.transport.find_addresses = partial(_find_addresses, dht, run_now)
        else:
            dht = await self._start_dht_node(run_now().id, accept, is_dialable=is_dialable)
        await dht.enter(seeds)
        return dht

    async def _start_dht_node(self, run_id: str, accept: Accept, *, is_dialable: bool) -> NodeDHT:
        """Start a node of the DHT on the daemon, which also serves the peers that have none."""
        transport = self.transport
        assert isinstance(transport, LibP2PTransport)
        dht = await KademliaDHT.create(transport.p2p, run_id, accept, (), is_dialable=is_dialable)
        self.stack.push_async_callback(dht.close)

        def may_ask(peer: PeerId) -> bool:
            has_no_daemon = transport.sessions.get(peer) is not None
            return not has_no_daemon and (not transport.proxy or peer in transport.tunnelled)

        dht.may_ask = may_ask
        service = DHTService(dht, transport.priorities)
        self.stack.push_async_callback(service.close)
        transport.sessions.handlers[DHT_PROTOCOL] = service.handle
        self.stack.callback(transport.sessions.handlers.pop, DHT_PROTOCOL, None)
        return dht


async def _find_addresses(dht: DelegatedDHT, run_now: Callable[[], Run], peer: PeerId) -> Sequence[Multiaddr]:
    """Return the addresses that a peer announces, which stands in for the daemon's own search."""
    sealed = await dht.announcement_of(peer)
    announcement = None if sealed is None else read_announcement(sealed, run_now(), unix_s())
    return () if announcement is None else addresses_of(announcement)


@asynccontextmanager
async def open_network(
    identity: Path,
    listen: Sequence[Multiaddr],
    notify: Callable[[str], None] = quiet,
    *,
    usual_port: int = 0,
    outside: Sequence[Multiaddr] = (),
    forward_port: bool = False,
) -> AsyncGenerator[Network]:
    """Run the transport, and p2pd if this machine has it, for the duration of the block.

    Args:
        identity: The key file.
        listen: The addresses to listen on. If there are none, no other machine can dial this one.
        usual_port: The port that replaces port 0 in `listen`. By default, it is derived from the key.
        outside: External hosts that lead to this machine, with or without a port.
        forward_port: Whether to ask the router to forward the port.

    Raises:
        NetworkError: An address cannot be listened on, or the daemon does not start.
        UsageError: The arguments ask for an open port, and this machine only dials out.
    """
    if listen or outside or forward_port:
        require_daemon("accepting connections")

    async with AsyncExitStack() as stack:
        if not has_daemon():
            dial_out = DialOutTransport(Identity.load(identity), notify)
            stack.push_async_callback(dial_out.close)
            yield Network(None, dial_out, stack)
            return

        port = Port(listen, _preferred_ports(identity, usual_port))
        stack.push_async_callback(port.close)
        if usual_port and listen and not port_of(listen) and port.number != usual_port:
            notify(f"another program has this peer's usual port {usual_port}: listening on {port.number} this time")

        forwarding = None
        if forward_port:
            forwarding = await stack.enter_async_context(Forwarding(port.number, default_router, notify))
            mapping = forwarding.mapping
            if mapping is not None:
                outside = with_ports(outside or [tcp_address(mapping.host, mapping.port)], mapping.port)
        outside = with_ports(outside, port.number)

        local = [tcp_address(*host_and_port) for host_and_port in port.addresses()]
        announce = _addresses_for_daemons([*outside, *local])
        daemon = await Daemon.start(identity=identity, listen=[port.daemon_address], announce=announce, notify=notify)
        stack.callback(daemon.stop)

        transport = await LibP2PTransport.attach(daemon.control, port, Identity.load(identity), notify)
        transport.outside = outside
        stack.push_async_callback(transport.close)
        yield Network(daemon, transport, stack, outside, forwarding)


def listen_addresses(texts: Sequence[str]) -> list[Multiaddr]:
    """Parse a peer's addresses to listen on. On a machine that only dials out, the default stands for none.

    Raises:
        UsageError: An address is malformed, or this machine cannot listen.
    """
    if tuple(texts) in (ANY_PORT, ()) and not has_daemon():
        return []
    require_daemon("accepting connections")
    return [parse_listen_address(text) for text in texts]


def _preferred_ports(identity: Path, usual_port: int) -> list[int]:
    """Return the ports to try, in order. They are derived from the peer's key, so that they survive restarts."""
    peer_id = Identity.load(identity).peer_id
    first = crc32(peer_id.encode()) % (len(_PORTS) - _PORTS_TRIED)
    ports = list(_PORTS[first : first + _PORTS_TRIED])
    return [usual_port, *ports] if usual_port else ports


@asynccontextmanager
async def open_peer_network(
    identity: Path, config: NodeConfig, usual_port: int, notify: Callable[[str], None]
) -> AsyncGenerator[Network]:
    """Run `open_network` with a peer's settings, and count its traffic against the monthly cap if it has one."""
    listen = listen_addresses(config.listen)
    hosts = list(config.announce)
    if listen and not hosts and config.seen_host:
        hosts = [config.seen_host]

    async with open_network(
        identity,
        listen,
        notify,
        usual_port=usual_port,
        outside=parse_announced(hosts),
        forward_port=config.forward_port,
    ) as network:
        if config.monthly_bytes:
            counting = DataCap(Path(config.state), config.monthly_bytes).count(network.carried_bytes)
            network.stack.push_async_callback(cancel_all, asyncio.create_task(counting))
        yield network


def _addresses_for_daemons(addresses: Sequence[Multiaddr]) -> Sequence[Multiaddr]:
    """Return the addresses that p2pd should advertise to other daemons. Other nodes learn all from the announcement."""
    # A daemon behind a proxy would look up a host name on port 443 before every dial, in vain and for 20 s or more.
    addresses = [address for address in addresses if host_of(address) or port_of([address]) != HTTPS_PORT]

    # Daemons prefer IPv6, unlike `LibP2PTransport.connect`, so omit it if other machines may be able to use IPv4.
    ipv4 = [address for address in addresses if not str(address).startswith("/ip6/")]
    if any(scope_of(address) != AddressScope.MACHINE for address in ipv4):
        return ipv4
    return addresses


async def report_traffic(network: Network, round_s: float, sink: events.Sink) -> NoReturn:
    """Periodically report a node's total traffic in both directions, and its daily rate.

    The ledger cannot supply this, because it has only sent frames and none of libp2p's upkeep. Start this task once the
    node has the Shared Base, so that its download does not inflate the rate.

    Args:
        round_s: The charter's round length, or 0. Traffic comes in bursts, so a rate needs whole rounds.
    """
    began_s = monotonic_s()
    initial_bytes = network.carried_bytes()
    while True:
        await asyncio.sleep(max(TRAFFIC_EVERY_S, round_s))
        total_bytes = network.carried_bytes()
        bytes_per_day = round((total_bytes - initial_bytes) * _DAY_S / (monotonic_s() - began_s))
        sink(events.Traffic(bytes=total_bytes, bytes_per_day=bytes_per_day))


def request_only_transport(transport: Transport, ledger: Ledger, needs: str = "") -> AuditedTransport:
    """Wrap a transport for a program that has no charter yet, or takes no part in its run.

    It can send only protocol frames such as requests, and records them in the ledger.

    Args:
        needs: The release that the charter requires, if the charter is known.
    """
    gate = Gate(region="", label=Label.PRIVATE, min_contributors=wire.MAX_PEERS)
    return AuditedTransport(transport, ledger, gate.protocol_permit, needs)


async def run_as_client[T](
    identity: Path, work: Callable[[Network], Coroutine[Any, Any, T]], listen: Sequence[Multiaddr] = ()
) -> T:
    """Start a network with the key file `identity`, run `work` on it, stop it again, and return the result.

    Args:
        listen: The addresses at which other peers can dial the daemon meanwhile. By default there are none.

    Raises:
        NetworkError: The daemon does not start, or dies before `work` is done.
    """
    async with open_network(identity, listen) as network:
        return await network.during(work(network))


@contextmanager
def fresh_identity() -> Generator[Path]:
    """Yield the key file of a temporary identity, which is removed at the end of the block."""
    folder = PrivateFolder()
    try:
        path = folder.path / IDENTITY_NAME
        Identity.generate().save(path)
        yield path
    finally:
        folder.remove()
