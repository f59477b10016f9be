"""A node's one TCP port, which libp2p and lanes share.

p2pd cannot share a port, so the node listens and p2pd stays on loopback. The first bytes of a connection tell its kind.
A lane is served on the accepted socket, without a further copy. A libp2p connection is copied to p2pd, still encrypted.
p2pd sees it come from loopback, so `remote_host` gives the true host.
"""

import asyncio
import errno
import ipaddress
import os
import resource
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

from multiaddr import Multiaddr

from swarm.errors import NetworkError
from swarm.net.addresses import host_of, port_of, tcp_address
from swarm.net.interfaces import own_hosts
from swarm.net.tasks import cancel_all, spawn
from swarm.net.tcp.lane import GONE

LIBP2P_GREETING = b"\x13/multistream/1.0.0\n"
"""The first bytes from every libp2p node: the length and name of multistream-select. A lane's are random."""
MAX_CONNECTIONS = 2048
MAX_CONNECTIONS_OF_A_HOST = 256
"""Both limits count silent connections and those of libp2p. Lanes have their own limits."""
_FILES = 4 * MAX_CONNECTIONS
_GREETING_LIMIT_S = 10.0
_STALLED_LIMIT_MS = 120_000
_FLUSH_LIMIT_S = 0.2
_COPY_BYTES = 256 * 1024
_FIRST_OPEN_PORT = 1024
_LOOPBACK, _ANY_IPV4, _ANY_IPV6 = "127.0.0.1", "0.0.0.0", "::"

LaneHandler = Callable[[asyncio.StreamReader, asyncio.StreamWriter, bytes], None]
"""Takes a connection over, with the bytes that were read from it already."""


class Port:
    """The listening sockets of one node, and its connections on their way to p2pd."""

    def __init__(self, listen: Sequence[Multiaddr], preferred: Sequence[int] = ()) -> None:
        """Takes the arguments of `bind`, and raises its errors. Diallers wait until `serve` is called."""
        self._sockets = bind(listen, preferred)
        self._bound: list[tuple[str, int]] = [each.getsockname()[:2] for each in self._sockets]
        # Reserves p2pd's port. A socket that does not listen lets p2pd bind the same port.
        self._reserved = socket.socket()
        self._reserved.bind((_LOOPBACK, 0))
        self._reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._daemon_port: int = self._reserved.getsockname()[1]
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._open: Counter[str] = Counter()
        self._hosts: dict[int, str] = {}
        """True hosts, by the loopback port from which p2pd sees their connections come."""

    @property
    def number(self) -> int:
        """The port of the first address; 0 for a node that does not listen."""
        return self._bound[0][1] if self._bound else 0

    @property
    def daemon_address(self) -> Multiaddr:
        """Where p2pd must listen."""
        return tcp_address(_LOOPBACK, self._daemon_port)

    def addresses(self) -> list[tuple[str, int]]:
        """The hosts and ports at which this node listens now. Interfaces come and go."""
        found: list[tuple[str, int]] = []
        for host, port in self._bound:
            hosts = own_hosts(_family(host)) if host in (_ANY_IPV4, _ANY_IPV6) else [host]
            found += [(each, port) for each in hosts if each == host or each != "::1" or not found]
        return found

    def remote_host(self, seen: Multiaddr) -> str | None:
        """The true host of a connection whose other end p2pd sees at this address."""
        host = host_of(seen)
        return self._hosts.get(port_of([seen]), host) if host == _LOOPBACK else host

    async def serve(self, take_lane: LaneHandler) -> None:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            spawn(self._tasks, self._sort(reader, writer, take_lane))

        # Raises the usual limit of 1,024 open files, as p2pd does for itself: each copied connection takes two.
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if 0 <= soft < _FILES:
            resource.setrlimit(resource.RLIMIT_NOFILE, (_FILES if hard < 0 else min(_FILES, hard), hard))
        while self._sockets:
            self._servers.append(await asyncio.start_server(accept, sock=self._sockets.pop(), backlog=MAX_CONNECTIONS))

    async def close(self) -> None:
        """Call this after p2pd has ended: its last bytes are still passed on."""
        for each in (*self._servers, *self._sockets, self._reserved):
            each.close()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=_FLUSH_LIMIT_S)
        await cancel_all(*self._tasks)

    async def _sort(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, take_lane: LaneHandler) -> None:
        host: str = (writer.get_extra_info("peername") or ("",))[0]  # a connection that was reset has no name
        # A home has one IPv4 address, and a whole prefix of IPv6 ones.
        site = str(ipaddress.ip_network(f"{host.partition('%')[0]}/56", strict=False)) if ":" in host else host
        if not host or self._open[site] >= MAX_CONNECTIONS_OF_A_HOST or self._open.total() >= MAX_CONNECTIONS:
            writer.close()
            return
        self._open[site] += 1
        is_lane = False
        try:
            with suppress(*GONE):
                async with asyncio.timeout(_GREETING_LIMIT_S):
                    first = await reader.readexactly(len(LIBP2P_GREETING))
                if is_lane := first != LIBP2P_GREETING:
                    take_lane(reader, writer, first)
                else:
                    await self._to_daemon(reader, writer, host)
        finally:
            self._open -= Counter((site,))
            if not is_lane:
                writer.close()

    async def _to_daemon(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, host: str) -> None:
        outer: socket.socket = writer.get_extra_info("socket")
        if hasattr(socket, "TCP_USER_TIMEOUT"):  # p2pd drops silent peers, but a blocked copy would not notice that
            outer.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _STALLED_LIMIT_MS)
        from_daemon, to_daemon = await asyncio.open_connection(_LOOPBACK, self._daemon_port)
        seen_port = to_daemon.get_extra_info("sockname")[1]
        self._hosts[seen_port] = host
        try:
            to_daemon.write(LIBP2P_GREETING)
            await asyncio.gather(copy_stream(reader, to_daemon), copy_stream(from_daemon, writer))
        finally:
            self._hosts.pop(seen_port, None)
            to_daemon.close()


def bind(listen: Sequence[Multiaddr], preferred: Sequence[int] = ()) -> list[socket.socket]:
    """Listening sockets. 0.0.0.0 stands for every interface: also for IPv6, unless an IPv6 address is named.

    All addresses with port 0 get the same port: the first free one of `preferred`, or else any.

    Raises:
        NetworkError: an address cannot be listened on; the message has the address and the cause.
    """
    for port in (*preferred, 0):  # a port that the kernel picks for IPv4 may be taken for IPv6
        with suppress(NetworkError):
            return _bind_all(listen, port)
    return _bind_all(listen, 0)


def check_free(listen: Sequence[Multiaddr]) -> None:
    """Listens for a moment. Raises NetworkError as `bind` does."""
    for each in bind(listen):
        each.close()


def _bind_all(listen: Sequence[Multiaddr], any_port: int) -> list[socket.socket]:
    named = list(dict.fromkeys((host_of(address) or "", port_of([address])) for address in listen))
    names_ipv6 = any(":" in host for host, _ in named)
    implied = [(_ANY_IPV6, port) for host, port in named if host == _ANY_IPV4 and not names_ipv6]
    made: list[socket.socket] = []
    for host, port in (*named, *implied):
        try:
            made.append(socket.create_server((host, port or any_port), family=_family(host)))
        except OSError as error:
            if (host, port) in implied and (port or error.errno != errno.EADDRINUSE):
                continue  # this machine has no IPv6, or another program has the named port there
            for each in made:
                each.close()
            cause = f"cannot listen on {tcp_address(host, port)} ({os.strerror(error.errno or 0)})"
            raise NetworkError(f"{cause}: {_remedy(error, port)}") from None
        made[-1].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # accepted sockets inherit it
        any_port = any_port if port else made[-1].getsockname()[1]
    return made


def _remedy(error: OSError, port: int) -> str:
    if error.errno != errno.EACCES or port >= _FIRST_OPEN_PORT:
        return "choose another with --listen, or port 0 for any"
    return (
        f"ports below {_FIRST_OPEN_PORT} are root's. Open them to all users with `sudo sysctl "
        f"net.ipv4.ip_unprivileged_port_start={port}`, or forward port {port} to another one that you give to --listen"
    )


async def copy_stream(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, moved: Callable[[], None] = lambda: None
) -> None:
    """Copies one direction. Closing the writer ends the other direction too; libp2p never closes only one."""
    with suppress(*GONE):
        while data := await reader.read(_COPY_BYTES):
            moved()
            writer.write(data)
            await writer.drain()
    writer.close()


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


async def is_libp2p_node(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
    """Whether a libp2p node is at the other end. Closes the connection."""
    try:
        writer.write(LIBP2P_GREETING)
        return await reader.readexactly(len(LIBP2P_GREETING)) == LIBP2P_GREETING
    except GONE:
        return False
    finally:
        writer.close()
