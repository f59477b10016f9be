"""Listens on a node's one TCP port, and routes each connection to either the lanes or libp2p.

A *lane* is Tapestry's own encrypted connection for bulk data, and p2pd is the libp2p daemon. p2pd cannot share a port,
so the node listens and p2pd stays on loopback. The first bytes of a connection show its kind. A lane is served directly
on the accepted socket, while a libp2p connection is copied to p2pd, still encrypted. To p2pd, every connection
therefore comes from loopback, and `remote_host` recovers the true host. A session (`swarm.net.session`) takes the
same way as a lane.
"""

import asyncio
import errno
import os
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress

from multiaddr import Multiaddr

from swarm.errors import NetworkError
from swarm.net.addresses import host_of, port_of, tcp_address
from swarm.net.interfaces import own_hosts
from swarm.net.slots import Slots, site_of
from swarm.net.tasks import cancel_all, spawn
from swarm.net.tcp.lane import GONE, remote_host
from swarm.platform.machine import raise_open_file_limit
from swarm.platform.sockets import drop_when_stalled

LIBP2P_GREETING = b"\x13/multistream/1.0.0\n"
"""The first bytes that every libp2p node sends, which name multistream-select. A lane's first bytes are random."""
MAX_CONNECTIONS = 2048
MAX_CONNECTIONS_OF_A_HOST = 256
"""Both limits count libp2p's connections and those that have sent nothing yet. Lanes and sessions have their own."""
_FILES = 6 * MAX_CONNECTIONS
_GREETING_LIMIT_S = 10.0
_STALLED_LIMIT_MS = 120_000
_FLUSH_LIMIT_S = 0.2
_COPY_BYTES = 256 * 1024
_FIRST_OPEN_PORT = 1024
_LOOPBACK = "127.0.0.1"
_ANY_IPV4 = "0.0.0.0"
_ANY_IPV6 = "::"

LaneHandler = Callable[[asyncio.StreamReader, asyncio.StreamWriter, bytes], None]
"""Takes over a lane's connection, together with the bytes that were already read from it."""


class Port:
    """A node's listening sockets, and the connections that it copies to p2pd."""

    def __init__(self, listen: Sequence[Multiaddr], preferred: Sequence[int] = ()) -> None:
        """Bind the sockets, as `bind` does. Incoming connections wait until `serve` is called."""
        self._sockets = bind(listen, preferred)
        self._bound: list[tuple[str, int]] = [sock.getsockname()[:2] for sock in self._sockets]
        # Reserve a port for p2pd. Because this socket does not listen, p2pd can still bind the same port.
        self._reserved = socket.socket()
        self._reserved.bind((_LOOPBACK, 0))
        self._reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._daemon_port: int = self._reserved.getsockname()[1]
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._open: Counter[str] = Counter()
        """The number of connections from each site (`site_of`)."""
        self._silent = Slots[asyncio.StreamWriter](MAX_CONNECTIONS, MAX_CONNECTIONS_OF_A_HOST)
        """The connections that have not sent a whole greeting yet."""
        self._hosts: dict[int, str] = {}
        """The true host of each copied connection, by the loopback port from which p2pd sees it come."""

    @property
    def number(self) -> int:
        """The port of the first address, or 0 if the node does not listen."""
        return self._bound[0][1] if self._bound else 0

    @property
    def daemon_address(self) -> Multiaddr:
        """The loopback address on which p2pd must listen."""
        return tcp_address(_LOOPBACK, self._daemon_port)

    def addresses(self) -> list[tuple[str, int]]:
        """Return the hosts and ports at which this node listens now. The list changes as interfaces come and go."""
        addresses: list[tuple[str, int]] = []
        for host, port in self._bound:
            if host not in (_ANY_IPV4, _ANY_IPV6):
                addresses.append((host, port))
                continue
            interface_hosts = own_hosts(_family(host))
            if addresses:  # IPv6's loopback adds nothing to the addresses that are listed already.
                interface_hosts = [own for own in interface_hosts if own != "::1"]
            addresses += [(own, port) for own in interface_hosts]
        return addresses

    def remote_host(self, seen: Multiaddr) -> str | None:
        """Return the true host of a connection whose other end p2pd sees at this address."""
        host = host_of(seen)
        if host != _LOOPBACK:
            return host
        return self._hosts.get(port_of([seen]), host)

    async def serve(self, take_lane: LaneHandler) -> None:
        """Start accepting connections, and pass those of lanes to `take_lane`."""

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            spawn(self._tasks, self._route(reader, writer, take_lane))

        raise_open_file_limit(_FILES)  # The usual 1,024 are too few, because each copied connection takes two.
        while self._sockets:
            server = await asyncio.start_server(accept, sock=self._sockets.pop(), backlog=MAX_CONNECTIONS)
            self._servers.append(server)

    async def close(self) -> None:
        """Stop listening. Call this after p2pd has ended, so that its last bytes are still passed on."""
        for listener in (*self._servers, *self._sockets, self._reserved):
            listener.close()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=_FLUSH_LIMIT_S)
        await cancel_all(*self._tasks)

    async def _route(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, take_lane: LaneHandler) -> None:
        """Read a new connection's first bytes, and pass it to the lanes or to p2pd."""
        host = remote_host(writer)
        site = site_of(host)
        if not host or self._open[site] >= MAX_CONNECTIONS_OF_A_HOST or not self._make_room():
            writer.close()
            return

        self._open[site] += 1
        is_lane = False
        try:
            with suppress(*GONE):
                first = await self._read_greeting(reader, writer, host)
                if writer.is_closing():  # It was evicted just as its greeting arrived.
                    return
                is_lane = first != LIBP2P_GREETING
                if is_lane:
                    take_lane(reader, writer, first)
                else:
                    await self._copy_to_daemon(reader, writer, host)
        finally:
            self._open -= Counter((site,))  # Subtracting a Counter also removes a count that reaches zero.
            if not is_lane:
                writer.close()

    def _make_room(self) -> bool:
        """Return whether one more connection fits. A full port closes a silent connection for it, if it has one."""
        if self._open.total() < MAX_CONNECTIONS:
            return True
        evicted = self._silent.evict()
        if evicted is not None:
            evicted.close()
        return evicted is not None

    async def _read_greeting(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, host: str) -> bytes:
        self._silent.take(writer, host)  # This evicts nobody, because `_route` has checked both limits.
        try:
            async with asyncio.timeout(_GREETING_LIMIT_S):
                return await reader.readexactly(len(LIBP2P_GREETING))
        finally:
            self._silent.release(writer)

    async def _copy_to_daemon(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, host: str) -> None:
        outer: socket.socket = writer.get_extra_info("socket")
        # p2pd drops silent peers, but a copy that is blocked in a write would not notice that.
        drop_when_stalled(outer, _STALLED_LIMIT_MS)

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
    """Return listening sockets for these addresses.

    0.0.0.0 stands for every interface, and includes IPv6 unless an IPv6 address is named. All addresses with port 0 get
    the same port, which is the first free one in `preferred`, or else any.

    Raises:
        NetworkError: An address cannot be listened on. The message gives the address and the cause.
    """
    # Port 0 is tried twice, because the port that the kernel picks for IPv4 may be taken for IPv6.
    for port in (*preferred, 0):
        with suppress(NetworkError):
            return _bind_all(listen, port)
    return _bind_all(listen, 0)


def check_free(listen: Sequence[Multiaddr]) -> None:
    """Check that these addresses can be listened on, by doing so for a moment. Raises NetworkError as `bind` does."""
    for sock in bind(listen):
        sock.close()


def _bind_all(listen: Sequence[Multiaddr], default_port: int) -> list[socket.socket]:
    """Bind all addresses or none, using `default_port` for those with port 0."""
    explicit = list(dict.fromkeys((host_of(address) or "", port_of([address])) for address in listen))
    names_ipv6 = any(":" in host for host, _ in explicit)
    implied = [(_ANY_IPV6, port) for host, port in explicit if host == _ANY_IPV4 and not names_ipv6]

    sockets: list[socket.socket] = []
    for host, port in (*explicit, *implied):
        try:
            sock = socket.create_server((host, port or default_port), family=_family(host))
        except OSError as error:
            if (host, port) in implied and (port or error.errno != errno.EADDRINUSE):
                continue  # This machine has no IPv6, or another program has the named port there.
            for bound in sockets:
                bound.close()
            cause = f"cannot listen on {tcp_address(host, port)} ({os.strerror(error.errno or 0)})"
            raise NetworkError(f"{cause}: {_remedy(error, port)}") from None

        sockets.append(sock)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # Accepted sockets inherit this.
        if not port:
            default_port = sock.getsockname()[1]
    return sockets


def _remedy(error: OSError, port: int) -> str:
    if error.errno != errno.EACCES or port >= _FIRST_OPEN_PORT:
        return "choose another with --listen, or port 0 for any"
    return (
        f"ports below {_FIRST_OPEN_PORT} are root's. Open them to all users with `sudo sysctl "
        f"net.ipv4.ip_unprivileged_port_start={port}`, or forward port {port} to another one that you give to --listen"
    )


async def copy_stream(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, on_data: Callable[[], None] = lambda: None
) -> None:
    """Copy bytes until the reader ends, and then close the writer.

    That also ends the opposite direction, which is safe because libp2p never closes only one.
    """
    with suppress(*GONE):
        while data := await reader.read(_COPY_BYTES):
            on_data()
            writer.write(data)
            await writer.drain()
    writer.close()


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in host else socket.AF_INET


async def is_libp2p_node(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
    """Return whether the other end answers libp2p's greeting, and close the connection."""
    try:
        writer.write(LIBP2P_GREETING)
        return await reader.readexactly(len(LIBP2P_GREETING)) == LIBP2P_GREETING
    except GONE:
        return False
    finally:
        writer.close()
