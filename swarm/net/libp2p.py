"""Implements `Transport` on libp2p, by driving the p2pd daemon through hivemind's `P2P` client.

Small messages use libp2p's own streams. Bulk data uses a *lane* (`tcp/lanes.py`), a direct encrypted TCP connection
that bypasses the daemon, if the other end can be dialled, either directly or by a tunnel through a proxy
(`tunnels.py`). Besides the run's protocol, the transport serves two small ones. One issues *tickets*, which hold the
addresses and the secret for opening a lane. The other dials a peer back to test whether it is reachable
(`nat/dialback.py`).

This module and `dht/node.py` are the only two adapters to hivemind.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from contextvars import ContextVar
from functools import lru_cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from base58 import b58decode, b58encode
from multiaddr import Multiaddr

from swarm.clock import monotonic_s
from swarm.errors import NetworkError, ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import peer_of, port_of, tcp_address, without_peer
from swarm.net.dht.node import libp2p_id
from swarm.net.dial_errors import describe_dial_error, error_line
from swarm.net.interfaces import all_own_hosts
from swarm.net.lean_hivemind import without_torch
from swarm.net.libp2p_stream import LibP2PStream
from swarm.net.nat.circuit import Circuit
from swarm.net.nat.dialback import DIAL_LIMIT_S, MAX_PORTS, MAX_QUESTION_BYTES, AskDialBack, DialledBack, answers_libp2p
from swarm.net.nat.punch import Arrange, give_lane, open_lane
from swarm.net.tcp.lanes import MAX_TICKET_BYTES, Lanes, Ticket
from swarm.net.tcp.port import Port
from swarm.net.transport import Stream, StreamHandler, StreamLostError
from swarm.net.tunnels import Tunnels
from swarm.vector.threads import busy_s
from swarm.versioning import serialization

_CONTROL_CALLS = (
    "identify",
    "connect",
    "list_peers",
    "disconnect",
    "stream_open",
    "stream_handler",
    "remove_stream_handler",
)
"""The methods of hivemind's `ControlClient` that `close_failed_calls` wraps."""
_opened_writers: ContextVar[list[asyncio.StreamWriter]] = ContextVar("opened")
"""The connections to p2pd that the current call has opened."""
_Call = Callable[..., Awaitable[Any]]


with without_torch():
    from hivemind.p2p import P2P
    from hivemind.p2p.p2p_daemon_bindings import datastructures
    from hivemind.p2p.p2p_daemon_bindings.datastructures import StreamInfo
    from hivemind.p2p.p2p_daemon_bindings.utils import P2PDaemonError
    from hivemind.utils.multiaddr import Multiaddr as HivemindMultiaddr

# hivemind encodes a peer's id in base58 for every stream and call, which often takes longer than the call itself.
datastructures.base58 = SimpleNamespace(b58encode=lru_cache(wire.MAX_PEERS)(b58encode), b58decode=b58decode)


_FIRST_PROTOCOL = "/tapestry/1"
_RELEASE_BY_PROTOCOL = {
    _FIRST_PROTOCOL if release == serialization.FIRST_RELEASE else f"/tapestry/{release}": release
    for release in reversed(serialization.RELEASES)
}
"""The Tapestry release of each libp2p protocol name, newest first. Two peers agree on the first name that both know."""
TICKET_PROTOCOL = "/tapestry/lane/1"
DIAL_BACK_PROTOCOL = "/tapestry/dial-back/1"
_CONNECT_LIMIT_S = 10.0
_IPV4_FIRST_S = 2.0
_TICKET_LIMIT_S = 5.0
_DIAL_BACK_LIMIT_S = 2 * DIAL_LIMIT_S + 2.0
_MAX_DIAL_BACKS = 16
"""The most dial-back questions that are answered at once; more are refused."""
_MAX_TICKETS = 1024
"""The most tickets of other peers that are kept. The ticket that was used longest ago is dropped first."""
_MAX_REMEMBERED_RELEASES = 4096
"""The most peers whose release is remembered."""
_NO_LANE_S = 60.0
"""How long a peer that could not be dialled directly is reached over libp2p before a lane is tried again."""
_GONE = (OSError, asyncio.IncompleteReadError, P2PDaemonError, RuntimeError)
"""Errors of a dead peer, stream or daemon. uvloop raises RuntimeError for a write on a closed transport."""


class LibP2PTransport:
    """Opens and accepts streams by peer id. Addresses come from p2pd's own search, or from a call to `connect`."""

    def __init__(self, p2p: P2P, port: Port, notify: Callable[[str], None]) -> None:
        self.p2p = p2p
        self.port = port
        self.outside: Sequence[Multiaddr] = ()
        """Addresses that lead to the port and are not the machine's own, such as a router's."""
        self._log = notify
        self.lanes = Lanes()
        self.tunnels = Tunnels(self)
        self._tickets: dict[PeerId, Ticket] = {}
        """The last ticket of each peer that worked, for opening further lanes."""
        self._no_lane_until_s: dict[PeerId, float] = {}
        self._peer_releases: dict[PeerId, str] = {}
        """The newest release whose frames each peer can read."""
        self._active_dial_backs = 0
        assert p2p.peer_id is not None, "an attached P2P knows its id"
        self.peer_id = PeerId(p2p.peer_id.to_base58())

    @classmethod
    async def attach(cls, control: Path, port: Port, notify: Callable[[str], None]) -> "LibP2PTransport":
        """Attach to a running daemon's control socket, and start serving the node's port.

        Raises:
            NetworkError: The daemon does not answer, because it has ended since it started.
        """
        try:
            p2p = await P2P.replicate(HivemindMultiaddr(f"/unix{control}"))
        except _GONE as error:
            raise NetworkError(
                f"the libp2p daemon (p2pd) ended as soon as it had started: {error_line(error)}"
            ) from None
        close_failed_calls(p2p._client.control)  # pyright: ignore
        transport = cls(p2p, port, notify)
        await transport.p2p.add_binary_stream_handler(TICKET_PROTOCOL, transport._give_ticket)
        await transport.p2p.add_binary_stream_handler(DIAL_BACK_PROTOCOL, transport._answer_dial_back)
        await port.serve(transport.lanes.accept)
        return transport

    async def addresses(self) -> tuple[Multiaddr, ...]:
        """Return the addresses that others can dial, each ending in /p2p/<peer id>."""
        suffix = Multiaddr(f"/p2p/{self.peer_id}")
        return tuple(tcp_address(host, port).encapsulate(suffix) for host, port in self.port.addresses())

    @property
    def proxy(self) -> str:
        """The proxy's HOST:PORT while this machine depends on one, and otherwise an empty string."""
        return self.tunnels.proxy

    @property
    def tunnelled(self) -> Sequence[PeerId]:
        """The peers that are connected through the proxy."""
        return list(self.tunnels.open)

    @property
    def forwarders(self) -> Sequence[PeerId]:
        """The peers that a stream can be opened to through the proxy."""
        return self.tunnels.forwarders

    def obstacle(self, addresses: Sequence[Multiaddr]) -> str:
        """Explain why the proxy does not reach these addresses and what to do, or return "" if it was not tried."""
        return self.tunnels.obstacle([peer_of(address) for address in addresses])

    async def connect(self, addresses: Sequence[Multiaddr]) -> None:
        """Connect to one peer at the given addresses, through a proxy if necessary. Raises StreamLostError."""
        await self.tunnels.connect(addresses)

    async def dial(self, addresses: Sequence[Multiaddr], limit_s: float = _CONNECT_LIMIT_S) -> None:
        """Have the daemon dial one peer directly. Raises StreamLostError.

        IPv4 is tried first, because a dial-back tests only the IP version of the connection, and many peers lack IPv6.
        """
        texts = [str(address) for address in addresses]
        ipv4 = [text.replace("/dns/", "/dns4/") for text in texts if not text.startswith(("/ip6/", "/dns6/"))]
        if ipv4 and ipv4 != texts:
            with suppress(StreamLostError):
                await self._connect([Multiaddr(text) for text in ipv4], _IPV4_FIRST_S)
                return
        await self._connect(addresses, limit_s)

    async def _connect(self, addresses: Sequence[Multiaddr], limit_s: float) -> None:
        peer = peer_of(addresses[0])
        try:
            plain = [HivemindMultiaddr(without_peer(str(address))) for address in addresses]
            async with asyncio.timeout(limit_s):
                # hivemind offers no public way to dial; its client has one.
                await self.p2p._client.connect(libp2p_id(peer), plain)  # pyright: ignore
        except (*_GONE, TimeoutError, ValueError) as error:  # ValueError: a protocol hivemind does not know
            raise StreamLostError(f"{addresses[0]} does not answer: {describe_dial_error(error)}") from None

    async def open(self, peer: PeerId) -> LibP2PStream:
        await self.tunnels.require(peer)
        try:
            # hivemind's own call takes one protocol; its client lets libp2p choose among several.
            info, reader, writer = await self.p2p._client.stream_open(  # pyright: ignore
                libp2p_id(peer), tuple(_RELEASE_BY_PROTOCOL)
            )
        except _GONE as error:
            raise StreamLostError(f"{peer} cannot be reached: {describe_dial_error(error)}") from None
        self._note_release(peer, info)
        return LibP2PStream(peer, reader, writer)

    def reads(self, peer: PeerId) -> str:
        """Return the newest release whose frames a peer can read."""
        return self._peer_releases.get(peer, serialization.FIRST_RELEASE)

    def _note_release(self, peer: PeerId, info: StreamInfo) -> None:
        """Remember which release a peer reads, as shown by the protocol that libp2p negotiated for a stream."""
        self._peer_releases.pop(peer, None)
        self._peer_releases[peer] = _RELEASE_BY_PROTOCOL[info.proto]
        if len(self._peer_releases) > _MAX_REMEMBERED_RELEASES:
            del self._peer_releases[next(iter(self._peer_releases))]

    async def open_bulk(self, peer: PeerId) -> Stream:
        """Open a lane to a peer, or fall back to a libp2p stream if none can be opened."""
        if monotonic_s() < self._no_lane_until_s.get(peer, 0.0):
            return await self.open(peer)
        await self.tunnels.require(peer)

        cached_ticket = self._tickets.pop(peer, None)
        if cached_ticket is not None:
            lane = await self._try_lane(peer, cached_ticket)
            if lane is not None:
                return lane

        ticket = await self._ask_ticket(peer)
        lane = await self._try_lane(peer, ticket)
        if lane is not None:
            return lane

        if ticket.addresses:  # Bootstrap nodes of earlier releases offer no lanes, which deserves no message.
            self._log(f"no direct lane to {peer}: its parts go over libp2p, at several times the processor time")
        now_s = monotonic_s()
        self._no_lane_until_s = {other: until_s for other, until_s in self._no_lane_until_s.items() if until_s > now_s}
        self._no_lane_until_s[peer] = now_s + _NO_LANE_S
        return await self.open(peer)

    async def _try_lane(self, peer: PeerId, ticket: Ticket) -> Stream | None:
        """Open a lane with a ticket, and keep the ticket for next time. Return None if that fails."""
        try:
            if peer in self.tunnels.open:
                lane = self.lanes.reuse_idle(peer)
                if lane is None:
                    lane = await self.lanes.dial_by(self.tunnels.open_another(peer), peer, ticket)
            else:
                lane = await self.lanes.dial(peer, ticket)
        except StreamLostError:
            return None

        self._tickets[peer] = ticket
        if len(self._tickets) > _MAX_TICKETS:
            del self._tickets[next(iter(self._tickets))]
        return lane

    @property
    def rates_bps(self) -> tuple[int, int]:
        return self.lanes.meter.rates_bps

    async def measure(self) -> None:
        await self.lanes.meter.measure(monotonic_s, busy_s)

    async def _open_side_stream(self, peer: PeerId, protocol: str) -> closing[LibP2PStream]:
        """Open a stream of the ticket or dial-back protocol, for use in a `with` block."""
        _, reader, writer = await self.p2p.call_binary_stream_handler(libp2p_id(peer), protocol)
        return closing(LibP2PStream(peer, reader, writer))

    async def _ask_ticket(self, peer: PeerId) -> Ticket:
        try:
            with await self._open_side_stream(peer, TICKET_PROTOCOL) as stream:
                async with asyncio.timeout(_TICKET_LIMIT_S):
                    return wire.decode(await stream.receive(MAX_TICKET_BYTES), Ticket)
        except (*_GONE, TimeoutError, ProtocolError) as error:
            raise StreamLostError(f"{peer} cannot be reached: {describe_dial_error(error)}") from None

    async def _give_ticket(self, info: StreamInfo, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer a request for a ticket, listing the outside addresses before this machine's own."""
        with _wrap_incoming(info, reader, writer) as stream, suppress(StreamLostError):
            outside = [(str(address).split("/")[2], port_of([address])) for address in self.outside]
            ticket = self.lanes.ticket_for(stream.remote, (*outside, *self.port.addresses()))
            await stream.send(serialization.to_msgpack(ticket))

    async def is_connected(self, peer: PeerId) -> bool:
        """Return whether the daemon has a connection to a peer, so that streams need no dialling."""
        return any(info.peer_id.to_base58() == peer for info in await self.p2p.list_peers())

    async def connected(self) -> dict[PeerId, bool]:
        """Return the connected peers, each with whether it is on another machine. A dead daemon contributes none."""
        own_hosts = all_own_hosts()
        is_remote: dict[PeerId, bool] = {}
        with suppress(*_GONE):
            for info in await self.p2p.list_peers():
                host = self.port.remote_host(Multiaddr(str(info.addrs[0]))) or ""
                is_remote[PeerId(info.peer_id.to_base58())] = host not in own_hosts and not host.startswith("127.")
        # To the daemon, tunnelled peers seem to be on loopback.
        return is_remote | dict.fromkeys(self.tunnelled, True)

    def reuse_lane(self, peer: PeerId) -> Stream | None:
        """Return a lane on an idle connection to a peer, or None if there is none."""
        return self.lanes.reuse_idle(peer)

    async def punch(self, arrange: Arrange, host: str) -> Stream:
        """Open a lane to the other end of a relayed stream by hole punching. Raises StreamLostError."""
        return await open_lane(self.lanes, arrange, host)

    async def answer_punch(self, circuit: Circuit, host: str) -> None:
        """Play the answering side of `punch`. Raises StreamLostError."""
        await give_lane(self.lanes, circuit, host)

    async def ask_dial_back(self, peer: PeerId, ports: Sequence[int] = ()) -> DialledBack:
        """Ask a peer whether it can dial this one.

        Args:
            ports: A router's ports that lead to this peer. They are tried in addition to the node's own.

        Raises:
            StreamLostError: The peer does not answer.
        """
        own_ports = [port for _, port in self.port.addresses()]
        asked_ports = tuple(dict.fromkeys((*ports, *own_ports)))[:MAX_PORTS]
        ticket = self.lanes.ticket_for(peer, [("", port) for port in asked_ports])
        question = AskDialBack(asked_ports, ticket)
        try:
            async with asyncio.timeout(_DIAL_BACK_LIMIT_S):
                with await self._open_side_stream(peer, DIAL_BACK_PROTOCOL) as stream:
                    await stream.send(serialization.to_msgpack(question))
                    answer = wire.decode(await stream.receive(MAX_QUESTION_BYTES), DialledBack)
                    answer.check()
                    return answer
        except (*_GONE, StreamLostError, TimeoutError, ProtocolError) as error:
            raise StreamLostError(f"{peer} does not dial back: {describe_dial_error(error)}") from None

    def _host_of(self, peer: PeerId, info: StreamInfo) -> str:
        """Return the IP address of an incoming stream, or "" if a relay or tunnel hides the peer's true address."""
        address = str(info.addr)
        if "p2p-circuit" in address or peer in self.tunnels.open:
            return ""
        return self.port.remote_host(Multiaddr(address)) or ""

    async def _answer_dial_back(
        self, info: StreamInfo, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Answer `ask_dial_back`. Only the host that asked is dialled, so nobody can aim this node at another."""
        with _wrap_incoming(info, reader, writer) as stream, suppress(StreamLostError, ProtocolError, TimeoutError):
            host = self._host_of(stream.remote, info)
            if not host or self._active_dial_backs >= _MAX_DIAL_BACKS:
                return

            self._active_dial_backs += 1
            try:
                async with asyncio.timeout(_DIAL_BACK_LIMIT_S):
                    question = wire.decode(await stream.receive(MAX_QUESTION_BYTES), AskDialBack)
                    question.check()
                    has_lane, *has_libp2p = await asyncio.gather(
                        self.lanes.is_dialable_at(stream.remote, question.lane, host),
                        *(answers_libp2p(host, port) for port in question.ports),
                    )
                    await stream.send(serialization.to_msgpack(DialledBack(host, any(has_libp2p), has_lane)))
            finally:
                self._active_dial_backs -= 1

    async def serve(self, handler: StreamHandler) -> None:
        async def accept(info: StreamInfo, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with _wrap_incoming(info, reader, writer) as stream:
                self._note_release(stream.remote, info)
                stream.find_host = partial(self._host_of, stream.remote, info)
                await handler(stream)

        self.lanes.serve(handler)
        for protocol in _RELEASE_BY_PROTOCOL:
            await self.p2p.add_binary_stream_handler(protocol, accept)

    async def close(self) -> None:
        await self.lanes.close()
        await self.tunnels.close()
        await self.p2p.shutdown()


def _wrap_incoming(
    info: StreamInfo, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> closing[LibP2PStream]:
    """Wrap an incoming libp2p connection as a stream, for use in a `with` block."""
    return closing(LibP2PStream(PeerId(info.peer_id.to_base58()), reader, writer))


def close_failed_calls(control: Any) -> None:
    """Patch hivemind's `ControlClient`, so that a call that fails or is cancelled closes its connection to p2pd.

    hivemind leaves that to the garbage collector.
    """
    connect = control.daemon_connector.open_connection

    async def connect_and_track() -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await connect()
        _opened_writers.get([]).append(writer)
        return reader, writer

    async def guarded(call: _Call, /, *args: object, **kwargs: object) -> Any:
        writers: list[asyncio.StreamWriter] = []
        _opened_writers.set(writers)
        try:
            return await call(*args, **kwargs)
        except BaseException:
            for writer in writers:
                writer.close()
            raise
        finally:
            writers.clear()

    control.daemon_connector.open_connection = connect_and_track
    for name in _CONTROL_CALLS:
        setattr(control, name, partial(guarded, getattr(control, name)))
