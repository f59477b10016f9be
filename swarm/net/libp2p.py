"""Implements `Transport` on libp2p, by driving the p2pd daemon through hivemind's `P2P` client.

Small messages use libp2p's own streams, and bulk data uses lanes (`base_transport.py`). The node's port also accepts
sessions from peers that have no daemon, and streams to such a peer use its session.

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

from swarm.errors import NetworkError
from swarm.identity.key import Identity
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.addresses import peer_of, without_peer
from swarm.net.base_transport import CONNECT_LIMIT_S, DIAL_BACK_PROTOCOL, RUN_PROTOCOL, TICKET_PROTOCOL, BaseTransport
from swarm.net.dht.node import libp2p_id
from swarm.net.dial_errors import describe_dial_error, error_line
from swarm.net.lean_hivemind import without_torch
from swarm.net.libp2p_stream import LibP2PStream
from swarm.net.tcp.port import Port
from swarm.net.transport import Stream, StreamHandler, StreamLostError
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
_IPV4_FIRST_S = 2.0
_GONE = (OSError, asyncio.IncompleteReadError, P2PDaemonError, RuntimeError)
"""Errors of a dead peer, stream or daemon. uvloop raises RuntimeError for a write on a closed transport."""


class LibP2PTransport(BaseTransport):
    """Opens and accepts streams by peer id. Addresses come from p2pd's own search, or from a call to `connect`."""

    def __init__(self, p2p: P2P, port: Port, identity: Identity, notify: Callable[[str], None]) -> None:
        super().__init__(identity, notify)
        self.p2p = p2p
        self.port = port

    @classmethod
    async def attach(
        cls, control: Path, port: Port, identity: Identity, notify: Callable[[str], None]
    ) -> LibP2PTransport:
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
        transport = cls(p2p, port, identity, notify)
        await transport._add_handler(TICKET_PROTOCOL, transport._give_ticket)
        await transport._add_handler(DIAL_BACK_PROTOCOL, transport._answer_dial_back)
        await port.serve(transport.accept)
        return transport

    def listening_on(self) -> list[tuple[str, int]]:
        return self.port.addresses()

    async def dial(self, addresses: Sequence[Multiaddr], limit_s: float = CONNECT_LIMIT_S) -> None:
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

    async def open(self, peer: PeerId) -> Stream:
        session = self.sessions.get(peer)
        if session is not None:
            return session.open(RUN_PROTOCOL)
        await self.tunnels.require(peer)
        try:
            # hivemind's own call takes one protocol; its client lets libp2p choose among several.
            info, reader, writer = await self.p2p._client.stream_open(  # pyright: ignore
                libp2p_id(peer), tuple(_RELEASE_BY_PROTOCOL)
            )
        except _GONE as error:
            raise StreamLostError(f"{peer} cannot be reached: {describe_dial_error(error)}") from None
        self._note_release(peer, _RELEASE_BY_PROTOCOL[info.proto])
        return LibP2PStream(peer, reader, writer)

    async def open_protocol(self, peer: PeerId, protocol: str) -> Stream:
        session = self.sessions.get(peer)
        if session is not None:
            return session.open(protocol)
        try:
            _, reader, writer = await self.p2p.call_binary_stream_handler(libp2p_id(peer), protocol)
        except _GONE as error:
            raise StreamLostError(f"{peer} cannot be reached: {describe_dial_error(error)}") from None
        return LibP2PStream(peer, reader, writer)

    async def is_connected(self, peer: PeerId) -> bool:
        if await super().is_connected(peer):
            return True
        return any(info.peer_id.to_base58() == peer for info in await self.p2p.list_peers())

    async def _connected_hosts(self) -> dict[PeerId, str]:
        hosts = await super()._connected_hosts()
        with suppress(*_GONE):  # A dead daemon contributes none.
            for info in await self.p2p.list_peers():
                hosts[PeerId(info.peer_id.to_base58())] = self.port.remote_host(Multiaddr(str(info.addrs[0]))) or ""
        return hosts

    def _host_of(self, peer: PeerId, info: StreamInfo) -> str:
        """Return the IP address of an incoming stream, or "" if a relay or tunnel hides the peer's true address."""
        address = str(info.addr)
        if "p2p-circuit" in address or peer in self.tunnels.open:
            return ""
        return self.port.remote_host(Multiaddr(address)) or ""

    async def _add_handler(self, protocol: str, handler: StreamHandler) -> None:
        async def accept(info: StreamInfo, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with closing(LibP2PStream(PeerId(info.peer_id.to_base58()), reader, writer)) as stream:
                if protocol in _RELEASE_BY_PROTOCOL:
                    self._note_release(stream.remote, _RELEASE_BY_PROTOCOL[protocol])
                stream.find_host = partial(self._host_of, stream.remote, info)
                await handler(stream)

        await self.p2p.add_binary_stream_handler(protocol, accept)

    async def serve(self, handler: StreamHandler) -> None:
        await super().serve(handler)
        for protocol in _RELEASE_BY_PROTOCOL:
            await self._add_handler(protocol, handler)

    async def close(self) -> None:
        await super().close()
        await self.p2p.shutdown()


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
