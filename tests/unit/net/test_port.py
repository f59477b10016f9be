"""One port for libp2p and lanes, with real daemons on loopback."""

import asyncio
import errno
import socket
from contextlib import closing, suppress
from pathlib import Path

import pytest

from swarm.errors import NetworkError
from swarm.net.addresses import tcp_address
from swarm.net.nat.dialback import DialledBack
from swarm.net.tcp import port as ports
from swarm.net.tcp.lane import Lane
from swarm.net.tcp.port import Port
from swarm.net.transport import Stream, StreamLostError
from swarm.node.discovery.network import open_network
from tests.unit.net.keys import key

HOSTS = ("127.0.0.1", "::1")
BOTH = [tcp_address(host, 0) for host in HOSTS]


@pytest.mark.parametrize("host", HOSTS)
def test_streams_and_lanes_share_a_port_and_the_true_host_is_known(tmp_path: Path, host: str) -> None:
    async def echo(stream: Stream) -> None:
        with suppress(StreamLostError):
            while True:
                await stream.send(bytes(await stream.receive(len(frame))))

    async def scenario() -> None:
        async with open_network(key(tmp_path / "a"), BOTH) as a, open_network(key(tmp_path / "b"), BOTH) as b:
            server = a.transport
            client = b.transport
            assert server.port.addresses() == [(each, server.port.number) for each in HOSTS]
            await server.serve(echo)
            await client.connect([(await server.addresses())[HOSTS.index(host)]])
            assert await client.ask_dial_back(server.peer_id) == DialledBack(host, True, True)
            assert await server.connected() == {client.peer_id: False}
            streams = await client.open(server.peer_id), await client.open_bulk(server.peer_id)
            assert isinstance(streams[1], Lane)
            for stream in streams:
                with closing(stream):
                    await stream.send(frame)
                    assert await stream.receive(len(frame)) == frame
            for carried in (server.lanes.carried_bytes, a.daemon.carried_bytes):
                assert carried == pytest.approx(2 * len(frame), rel=0.05)

    frame = bytes(range(256)) * 8192
    asyncio.run(scenario())


def test_a_peer_has_the_same_port_at_every_start_or_says_why_not(tmp_path: Path) -> None:
    async def start(usual_port: int = 0) -> int:
        async with open_network(key(tmp_path / "a"), BOTH, reported.append, usual_port=usual_port) as network:
            return network.transport.port.number

    reported: list[str] = []
    first = asyncio.run(start())
    with socket.create_server(("::1", first), family=socket.AF_INET6):
        other = asyncio.run(start(first))
    assert other != first
    assert f"usual port {first}" in reported[-1]
    assert asyncio.run(start()) == first
    assert asyncio.run(start(other)) == other


def test_an_ordinary_user_learns_how_to_get_port_443(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(errno.EACCES, "")

    monkeypatch.setattr(socket, "create_server", refuse)
    with pytest.raises(NetworkError, match=r"Permission denied.*sysctl net\.ipv4\.ip_unprivileged_port_start=443"):
        ports.bind([tcp_address("127.0.0.1", 443)])


def test_silent_connections_of_one_host_keep_no_other_host_out(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario() -> None:
        port = Port(BOTH)
        taken = asyncio.Queue[asyncio.StreamWriter]()
        await port.serve(lambda reader, writer, first: taken.put_nowait(writer))
        silent, refused, other = [await asyncio.open_connection(host, port.number) for host in (HOSTS[0], *HOSTS)]
        other[1].write(bytes(32))
        async with asyncio.timeout(5):
            assert await refused[0].read() == b""
            (await taken.get()).close()
        for _, writer in (silent, refused, other):
            writer.close()
        await port.close()

    monkeypatch.setattr(ports, "MAX_CONNECTIONS_OF_A_HOST", 1)
    asyncio.run(scenario())
