"""A peer's one TCP port, tested with real libp2p daemons on loopback.

The port takes both libp2p's connections, which it passes on to the daemon, and *lanes*, the direct connections for
bulk data.
"""

import asyncio
import errno
import socket
from contextlib import closing, suppress
from pathlib import Path

import pytest

from swarm.errors import NetworkError
from swarm.net.addresses import tcp_address
from swarm.net.nat.dialback import DialledBack
from swarm.net.tcp import port as port_module
from swarm.net.tcp.lane import Lane
from swarm.net.tcp.port import Port
from swarm.net.transport import Stream, StreamLostError
from swarm.node.discovery.network import open_network
from tests.async_tests import in_real_time
from tests.unit.net.keys import make_key_file

IPV4 = "127.0.0.1"
IPV6 = "::1"
HOSTS = (IPV4, IPV6)
LISTEN = [tcp_address(host, 0) for host in HOSTS]
FRAME = bytes(range(256)) * 8192


async def echo(stream: Stream) -> None:
    with suppress(StreamLostError):
        while True:
            await stream.send(bytes(await stream.receive(len(FRAME))))


@pytest.mark.parametrize("host", HOSTS)
@in_real_time
async def test_streams_and_lanes_share_a_port_and_the_true_host_is_known(tmp_path: Path, host: str) -> None:
    async with (
        open_network(make_key_file(tmp_path / "server"), LISTEN) as server_network,
        open_network(make_key_file(tmp_path / "client"), LISTEN) as client_network,
    ):
        server = server_network.transport
        client = client_network.transport
        assert server.port.addresses() == [(IPV4, server.port.number), (IPV6, server.port.number)]
        await server.serve(echo)
        server_addresses = await server.addresses()
        await client.connect([server_addresses[HOSTS.index(host)]])

        # The server knows the client's host, although the daemon sees only a connection from the port.
        assert await client.ask_dial_back(server.peer_id) == DialledBack(host, has_libp2p=True, has_lane=True)
        is_remote_by_peer = await server.connected()
        assert is_remote_by_peer == {client.peer_id: False}

        libp2p_stream = await client.open(server.peer_id)
        lane = await client.open_bulk(server.peer_id)
        assert isinstance(lane, Lane)
        for stream in (libp2p_stream, lane):
            with closing(stream):
                await stream.send(FRAME)
                assert await stream.receive(len(FRAME)) == FRAME

        # Each kind of connection has carried the frame in and out once.
        assert server.lanes.carried_bytes == pytest.approx(2 * len(FRAME), rel=0.05)
        assert server_network.daemon.carried_bytes == pytest.approx(2 * len(FRAME), rel=0.05)


@in_real_time
async def test_a_peer_has_the_same_port_at_every_start_or_says_why_not(tmp_path: Path) -> None:
    notices: list[str] = []

    async def start_and_get_port(usual_port: int = 0) -> int:
        key_file = make_key_file(tmp_path / "key")
        async with open_network(key_file, LISTEN, notices.append, usual_port=usual_port) as network:
            return network.transport.port.number

    first_port = await start_and_get_port()
    with socket.create_server((IPV6, first_port), family=socket.AF_INET6):
        fallback_port = await start_and_get_port(usual_port=first_port)
    assert fallback_port != first_port
    assert f"usual port {first_port}" in notices[-1]

    # Without a remembered port, the key alone decides.
    assert await start_and_get_port() == first_port
    assert await start_and_get_port(usual_port=fallback_port) == fallback_port


def test_an_ordinary_user_learns_how_to_get_port_443(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*args: object, **kwargs: object) -> None:
        raise PermissionError(errno.EACCES, "")

    monkeypatch.setattr(socket, "create_server", refuse)

    with pytest.raises(NetworkError, match=r"Permission denied.*sysctl net\.ipv4\.ip_unprivileged_port_start=443"):
        port_module.bind([tcp_address(IPV4, 443)])


@in_real_time
async def test_silent_connections_of_one_host_keep_no_other_host_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(port_module, "MAX_CONNECTIONS_OF_A_HOST", 1)
    port = Port(LISTEN)
    accepted_lanes = asyncio.Queue[asyncio.StreamWriter]()
    await port.serve(lambda reader, writer, first_bytes: accepted_lanes.put_nowait(writer))

    _, silent_writer = await asyncio.open_connection(IPV4, port.number)
    excess_reader, excess_writer = await asyncio.open_connection(IPV4, port.number)
    _, other_hosts_writer = await asyncio.open_connection(IPV6, port.number)
    other_hosts_writer.write(bytes(32))  # Anything but libp2p's greeting is taken for a lane.

    async with asyncio.timeout(5):
        assert await excess_reader.read() == b""
        accepted_writer = await accepted_lanes.get()

    for writer in (accepted_writer, silent_writer, excess_writer, other_hosts_writer):
        writer.close()
    await port.close()
