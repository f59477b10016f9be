"""Real daemons on loopback, and a stand-in proxy that is the only one to know the name run.test."""

import asyncio
import socket
from collections.abc import AsyncGenerator, Sequence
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
from tests.simulation import peer_identity
from tests.unit.net.keys import key

LOOPBACK = "127.0.0.1"
NOBODY = peer_identity(0).peer_id


class StandIn:
    """Tunnels to port 443 lead to one node. All other ports are refused."""

    def __init__(self, node: LibP2PTransport) -> None:
        self.node = node
        self.asked: list[str] = []
        self.clients: list[asyncio.StreamWriter] = []
        self.inspects = False

    def address(self, port: int = 443, peer: str = "") -> list[Multiaddr]:
        return [Multiaddr(f"/dns/run.test/tcp/{port}/p2p/{peer or self.node.peer_id}")]

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            self.asked.append((await reader.readuntil(b"\r\n\r\n")).split()[1].decode())
            is_allowed = self.asked[-1] == "run.test:443"
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n" if is_allowed else b"HTTP/1.1 403 Forbidden\r\n\r\n")
            if is_allowed and not self.inspects:
                self.clients.append(writer)
                from_node, to_node = await asyncio.open_connection(LOOPBACK, self.node.port.number)
                await asyncio.gather(copy_stream(reader, to_node), copy_stream(from_node, writer))

    def cut(self) -> None:
        while self.clients:
            self.clients.pop().close()


async def echo(stream: Stream) -> None:
    with suppress(StreamLostError):
        await stream.send(bytes(await stream.receive(100)))


async def echoes(stream: Stream) -> bool:
    with closing(stream):
        await stream.send(b"words")
        return await stream.receive(100) == b"words"


@asynccontextmanager
async def walled_in(folder: Path, patch: pytest.MonkeyPatch) -> AsyncGenerator[tuple[LibP2PTransport, StandIn]]:
    async def nothing_answers(addresses: Sequence[Multiaddr]) -> None:
        """Replaces the search for a direct address, and finds none."""

    patch.setattr(tunnels, "_find_direct_address", nothing_answers)
    deaf = socket.socket()
    deaf.bind((LOOPBACK, 0))
    patch.setattr(
        network, "_addresses_for_daemons", lambda _: [tcp_address(*deaf.getsockname())]
    )  # or they find a direct way
    async with open_network(key(folder / "node"), [tcp_address(LOOPBACK, 0)]) as node:
        node.stack.callback(deaf.close)
        await node.transport.serve(echo)
        proxy = StandIn(node.transport)
        async with await asyncio.start_server(proxy.serve, LOOPBACK, 0) as server:
            patch.setenv("HTTPS_PROXY", f"{LOOPBACK}:{server.sockets[0].getsockname()[1]}")
            async with open_network(key(folder / "peer"), [tcp_address(LOOPBACK, 0)]) as peer, asyncio.timeout(120):
                yield peer.transport, proxy


def test_streams_and_lanes_pass_and_a_cut_tunnel_opens_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        async with walled_in(tmp_path, monkeypatch) as (peer, proxy):
            node = proxy.node.peer_id
            warnings = asyncio.Queue[str]()
            peer.tunnels.warn = warnings.put_nowait
            proxy.inspects = True
            with pytest.raises(StreamLostError, match=r"may inspect TLS.*exempt run\.test:443"):
                await peer.connect(proxy.address())
            with pytest.raises(StreamLostError, match="refuses port 31337"):
                await peer.connect(proxy.address(31337, NOBODY))
            assert "may inspect TLS" in peer.obstacle(proxy.address(31337, NOBODY) + proxy.address())
            assert not peer.proxy

            proxy.inspects = False
            await peer.connect(proxy.address())
            assert peer.proxy.startswith(LOOPBACK)
            assert await peer.connected() == {node: True}
            lane = await peer.open_bulk(node)
            assert isinstance(lane, Lane)
            assert await echoes(lane)
            assert await echoes(await peer.open(node))
            with pytest.raises(StreamLostError):  # it would dial its own loopback, and say no
                await proxy.node.ask_dial_back(peer.peer_id)

            with pytest.raises(StreamLostError, match="refuses port 31337"):
                await peer.connect(proxy.address(31337, NOBODY))
            assert proxy.asked.count("run.test:31337") == 1
            with pytest.raises(StreamLostError, match="cannot be reached through the proxy"):
                await peer.open_bulk(NOBODY)

            monkeypatch.setattr(tunnels, "_IDLE_S", 0.0)
            proxy.cut()
            assert "ask the proxy's administrator to keep idle tunnels" in await warnings.get()
            while await peer.is_connected(node):  # noqa: ASYNC110 - the daemon sets no event
                await asyncio.sleep(0.01)
            assert await echoes(await peer.open_bulk(node))
            assert "is open again" in await warnings.get()

    asyncio.run(scenario())


class Daemon:
    def __init__(self) -> None:
        self.dialled: list[Multiaddr] = []

    async def is_connected(self, peer: str) -> bool:
        return False

    async def dial(self, addresses: Sequence[Multiaddr], limit_s: float = 0.0) -> None:
        self.dialled += addresses


@pytest.mark.parametrize(
    ("named", "hosts"),
    [
        ("127.0.0.1:1", ["/dns/answers.test", "/dns/silent.test"]),
        ("127.0.0.1:1", ["/ip4/127.0.0.1", "/dns/lab.uni.test"]),
        ("socks5://127.0.0.1:1", ["/dns/silent.test"]),
    ],
)
def test_the_daemon_dials_where_no_proxy_is_needed(
    named: str, hosts: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def answering(addresses: Sequence[Multiaddr]) -> Multiaddr | None:
        return addresses[0] if "answers" in str(addresses[0]) else None

    async def scenario() -> None:
        daemon = Daemon()
        way = tunnels.Tunnels(daemon)
        addresses = [Multiaddr(f"{host}/tcp/443/p2p/{NOBODY}") for host in hosts]
        for address in addresses:
            await way.connect([address])
        assert daemon.dialled == addresses
        assert not way.proxy
        assert bool(way.obstacle([NOBODY])) == ("socks" in named)

    monkeypatch.setattr(tunnels, "_find_direct_address", answering)
    monkeypatch.setattr(tunnels.Proxy, "tunnel", None)
    monkeypatch.setenv("HTTPS_PROXY", named)
    monkeypatch.setenv("NO_PROXY", "uni.test")
    asyncio.run(scenario())


def test_daemons_get_no_dns_address_on_port_443() -> None:
    kept = [Multiaddr("/dns/run.test/tcp/31337"), tcp_address("203.0.113.7", 443)]
    assert network._addresses_for_daemons([Multiaddr("/dns/run.test/tcp/443"), *kept]) == kept
