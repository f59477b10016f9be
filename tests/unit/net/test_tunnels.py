"""Reaching a run through an HTTP proxy, with real libp2p daemons on loopback.

A *tunnel* is a connection that the proxy has opened for a CONNECT request. The run's server is called run.test here,
a name that only the stand-in proxy knows.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest
from multiaddr import Multiaddr

from swarm.net import tunnels
from swarm.net.addresses import tcp_address
from swarm.net.libp2p import LibP2PTransport
from swarm.net.tcp.lane import Lane
from swarm.net.tcp.port import copy_stream
from swarm.net.transport import Stream, StreamLostError
from swarm.node.discovery import network
from swarm.node.discovery.network import open_network
from tests.async_tests import in_real_time
from tests.simulation import peer_identity
from tests.unit.net.keys import make_key_file

LOOPBACK = "127.0.0.1"
OTHER_PEER = peer_identity(0).peer_id
ADDRESS_AT_A_BLOCKED_PORT = Multiaddr(f"/dns/run.test/tcp/31337/p2p/{OTHER_PEER}")


class StandInProxy:
    """A proxy that connects run.test:443 to `server`, and refuses all other ports."""

    def __init__(self, server: LibP2PTransport) -> None:
        self.server = server
        self.server_address = Multiaddr(f"/dns/run.test/tcp/443/p2p/{server.peer_id}")
        self.requested_targets: list[str] = []
        self.inspects_tls = False
        """Whether to close each tunnel at once, as a proxy does that accepts only TLS."""
        self._tunnels: list[asyncio.StreamWriter] = []

    async def serve(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        with closing(to_client):
            request = await from_client.readuntil(b"\r\n\r\n")
            target = request.split()[1].decode()
            self.requested_targets.append(target)
            if target != "run.test:443":
                to_client.write(b"HTTP/1.1 403 Forbidden\r\n\r\n")
                return

            to_client.write(b"HTTP/1.1 200 OK\r\n\r\n")
            if self.inspects_tls:
                return

            self._tunnels.append(to_client)
            from_server, to_server = await asyncio.open_connection(LOOPBACK, self.server.port.number)
            await asyncio.gather(copy_stream(from_client, to_server), copy_stream(from_server, to_client))

    def cut_all_tunnels(self) -> None:
        while self._tunnels:
            self._tunnels.pop().close()


async def echo(stream: Stream) -> None:
    with suppress(StreamLostError):
        await stream.send(bytes(await stream.receive(100)))


async def is_echoed(stream: Stream) -> bool:
    with closing(stream):
        await stream.send(b"hello")
        return await stream.receive(100) == b"hello"


@asynccontextmanager
async def start_peer_behind_proxy(
    folder: Path, monkeypatch: pytest.MonkeyPatch, *, has_daemon: bool
) -> AsyncIterator[tuple[LibP2PTransport, StandInProxy]]:
    """Start an echoing server, a proxy, and a peer that can reach the server only through that proxy."""

    async def find_no_direct_address(addresses: Sequence[Multiaddr]) -> None:
        return None

    monkeypatch.setattr(tunnels, "_find_direct_address", find_no_direct_address)
    # The daemons advertise a port at which nobody listens, or else they would find each other directly.
    not_listening = socket.socket()
    not_listening.bind((LOOPBACK, 0))
    _, dead_port = not_listening.getsockname()
    monkeypatch.setattr(network, "_addresses_for_daemons", lambda _: [tcp_address(LOOPBACK, dead_port)])

    listen = [tcp_address(LOOPBACK, 0)]
    async with open_network(make_key_file(folder / "server"), listen) as server:
        server.stack.callback(not_listening.close)
        await server.transport.serve(echo)
        proxy = StandInProxy(server.transport)
        async with await asyncio.start_server(proxy.serve, LOOPBACK, 0) as proxy_listener:
            _, proxy_port = proxy_listener.sockets[0].getsockname()
            monkeypatch.setenv("HTTPS_PROXY", f"{LOOPBACK}:{proxy_port}")
            monkeypatch.setattr(network, "has_daemon", lambda: has_daemon)
            peer_listen = listen if has_daemon else []
            async with open_network(make_key_file(folder / "peer"), peer_listen) as peer, asyncio.timeout(120):
                yield peer.transport, proxy


async def check_that_obstacles_are_explained(peer: LibP2PTransport, proxy: StandInProxy) -> None:
    proxy.inspects_tls = True
    with pytest.raises(StreamLostError, match=r"may inspect TLS.*exempt run\.test:443"):
        await peer.connect([proxy.server_address])
    with pytest.raises(StreamLostError, match="refuses port 31337"):
        await peer.connect([ADDRESS_AT_A_BLOCKED_PORT])

    assert "may inspect TLS" in peer.obstacle([ADDRESS_AT_A_BLOCKED_PORT, proxy.server_address])
    assert not peer.proxy
    proxy.inspects_tls = False


async def check_that_streams_and_lanes_pass(peer: LibP2PTransport, proxy: StandInProxy) -> None:
    server_id = proxy.server.peer_id
    await peer.connect([proxy.server_address])
    assert peer.proxy.startswith(LOOPBACK)
    is_remote_by_peer = await peer.connected()
    assert is_remote_by_peer == {server_id: True}

    lane = await peer.open_bulk(server_id)
    assert isinstance(lane, Lane)
    assert await is_echoed(lane)
    assert await is_echoed(await peer.open(server_id))

    # The peer refuses to dial back, because it would dial its own end of the tunnel and give a wrong answer.
    with pytest.raises(StreamLostError):
        await proxy.server.ask_dial_back(peer.peer_id)


async def check_that_a_refusal_is_remembered(peer: LibP2PTransport, proxy: StandInProxy) -> None:
    with pytest.raises(StreamLostError, match="refuses port 31337"):
        await peer.connect([ADDRESS_AT_A_BLOCKED_PORT])
    assert proxy.requested_targets.count("run.test:31337") == 1

    with pytest.raises(StreamLostError, match="cannot be reached through the proxy"):
        await peer.open_bulk(OTHER_PEER)


@pytest.mark.parametrize("has_daemon", [True, False])
@in_real_time
async def test_streams_and_lanes_pass_and_a_cut_tunnel_opens_again(
    has_daemon: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with start_peer_behind_proxy(tmp_path, monkeypatch, has_daemon=has_daemon) as (peer, proxy):
        warnings = asyncio.Queue[str]()
        peer.tunnels.warn = warnings.put_nowait

        await check_that_obstacles_are_explained(peer, proxy)
        await check_that_streams_and_lanes_pass(peer, proxy)
        await check_that_a_refusal_is_remembered(peer, proxy)

        # The proxy cuts tunnels that count as idle.
        monkeypatch.setattr(tunnels, "_IDLE_S", 0.0)
        proxy.cut_all_tunnels()
        assert "ask the proxy's administrator to keep idle tunnels" in await warnings.get()
        while await peer.is_connected(proxy.server.peer_id):  # noqa: ASYNC110 - the daemon sets no event
            await asyncio.sleep(0.01)

        # The next stream opens a new one.
        assert await is_echoed(await peer.open_bulk(proxy.server.peer_id))
        assert "is open again" in await warnings.get()


class FakeDaemon:
    def __init__(self) -> None:
        self.dialled: list[Multiaddr] = []

    async def is_connected(self, peer: str) -> bool:
        return False

    async def dial(self, addresses: Sequence[Multiaddr], limit_s: float = 0.0) -> None:
        self.dialled += addresses


@pytest.mark.parametrize(
    ("https_proxy", "hosts", "is_proxy_usable"),
    [
        pytest.param("127.0.0.1:1", ["/dns/answers.test", "/dns/silent.test"], True, id="one host answers directly"),
        pytest.param("127.0.0.1:1", ["/ip4/127.0.0.1", "/dns/lab.uni.test"], True, id="exempt hosts"),
        pytest.param("socks5://127.0.0.1:1", ["/dns/silent.test"], False, id="unsupported proxy"),
    ],
)
@in_real_time
async def test_the_daemon_dials_where_no_proxy_is_needed(
    https_proxy: str, hosts: list[str], is_proxy_usable: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def find_direct_address(addresses: Sequence[Multiaddr]) -> Multiaddr | None:
        return addresses[0] if "answers.test" in str(addresses[0]) else None

    monkeypatch.setattr(tunnels, "_find_direct_address", find_direct_address)
    monkeypatch.setattr(tunnels.Proxy, "tunnel", None)  # Any attempt to open a tunnel fails the test.
    monkeypatch.setenv("HTTPS_PROXY", https_proxy)
    monkeypatch.setenv("NO_PROXY", "uni.test")
    daemon = FakeDaemon()
    dialler = tunnels.Tunnels(daemon)
    addresses = [Multiaddr(f"{host}/tcp/443/p2p/{OTHER_PEER}") for host in hosts]

    for address in addresses:
        await dialler.connect([address])

    assert daemon.dialled == addresses
    assert not dialler.proxy
    has_obstacle = bool(dialler.obstacle([OTHER_PEER]))
    assert has_obstacle != is_proxy_usable


def test_daemons_get_no_dns_address_on_port_443() -> None:
    dns_on_443 = Multiaddr("/dns/run.test/tcp/443")
    others = [Multiaddr("/dns/run.test/tcp/31337"), tcp_address("203.0.113.7", 443)]

    assert network._addresses_for_daemons([dns_on_443, *others]) == others
