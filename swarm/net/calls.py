"""Sends requests to other peers.

Every request has a stream of its own. The caller opens it, sends a `Hello` with its passport and then the request, and
waits for the answer within a time limit. `server.py` is the other end.
"""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import closing
from types import UnionType
from typing import Any, overload

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.transport import StreamLostError
from swarm.sovereignty.permit import Permit

_STRANGER = wire.Hello("", b"")
"""The hello of a caller that has no passport."""


class Caller:
    """Sends requests to other peers, and introduces this peer with a hello on each stream."""

    def __init__(self, transport: AuditedTransport, hello: wire.Hello | Callable[[], wire.Hello] = _STRANGER) -> None:
        """Create a caller.

        Args:
            hello: The hello, or a function that is called for every stream because passports get renewed. Without
                one, this peer calls as a stranger.
        """
        self._transport = transport
        self._hello = hello if callable(hello) else lambda: hello

    @property
    def peer_id(self) -> PeerId:
        return self._transport.peer_id

    @property
    def passport(self) -> bytes:
        """The encoded passport that this peer shows, which is empty for a stranger."""
        return self._hello().passport

    @property
    def has_passport(self) -> bool:
        return bool(self.passport)

    async def open(
        self, peer: PeerId, request: wire.Frame, limit_s: float, permit: Permit | None = None
    ) -> AuditedStream:
        """Open a stream and send `request` on it, under `permit` if the request needs one.

        Raises:
            StreamLostError: The peer cannot be reached within `limit_s` seconds.
        """
        return await self._send_request(self._transport.open(peer), peer, request, limit_s, permit)

    async def open_bulk(self, peer: PeerId, request: wire.Frame, limit_s: float) -> AuditedStream:
        """Like `open`, but for a request that is followed by bulk data in either direction."""
        return await self._send_request(self._transport.open_bulk(peer), peer, request, limit_s)

    async def _send_request(
        self,
        opening: Coroutine[None, None, AuditedStream],
        peer: PeerId,
        request: wire.Frame,
        limit_s: float,
        permit: Permit | None = None,
    ) -> AuditedStream:
        try:
            async with asyncio.timeout(limit_s):
                stream = await opening
                try:
                    await stream.send(self._hello())
                    await stream.send(request, permit)
                except BaseException:
                    stream.close()
                    raise
                return stream
        except TimeoutError:
            raise StreamLostError(f"{peer} did not answer within {limit_s:.1f} s") from None

    @overload
    async def ask[F](
        self, peer: PeerId, request: wire.Frame, expected: type[F], max_bytes: int, limit_s: float
    ) -> F: ...
    @overload
    async def ask(
        self, peer: PeerId, request: wire.Frame, expected: UnionType, max_bytes: int, limit_s: float
    ) -> Any: ...
    async def ask(self, peer: PeerId, request: wire.Frame, expected: Any, max_bytes: int, limit_s: float) -> Any:
        """Send one request, and return its one answer.

        Raises:
            StreamLostError: The peer is gone, or does not answer in time.
            ProtocolError: The answer is malformed, or is a refusal.
        """
        with closing(await self.open(peer, request, limit_s)) as stream:
            try:
                async with asyncio.timeout(limit_s):
                    answer = await stream.receive(expected | wire.Refusal, max_bytes)
            except TimeoutError:
                raise StreamLostError(f"{peer} did not answer within {limit_s:.1f} s") from None
        if isinstance(answer, wire.Refusal):
            raise ProtocolError(f"{peer} refused: {answer.reason}")
        return answer

    async def try_ask[F](
        self, peer: PeerId, request: wire.Frame, expected: type[F], max_bytes: int, limit_s: float
    ) -> F | None:
        """Like `ask`, but return None instead of raising, for callers that can do without the answer."""
        try:
            return await self.ask(peer, request, expected, max_bytes, limit_s)
        except StreamLostError, ProtocolError:
            return None
