"""Sends requests to other peers: opens a stream, sends hello and one request, and waits within a time limit."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import closing
from types import UnionType
from typing import Any, TypeVar, overload

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream, AuditedTransport
from swarm.net.transport import StreamLostError
from swarm.sovereignty.permit import Permit

F = TypeVar("F")
_STRANGER = wire.Hello("", b"")


class Caller:
    """Opens requests to other peers under a hello; without one, as a stranger."""

    def __init__(self, transport: AuditedTransport, hello: wire.Hello | Callable[[], wire.Hello] = _STRANGER) -> None:
        """A function as `hello` is called for every stream: a passport may have been renewed."""
        self._transport = transport
        self._hello = hello if callable(hello) else lambda: hello

    @property
    def peer_id(self) -> PeerId:
        return self._transport.peer_id

    @property
    def has_passport(self) -> bool:
        return bool(self._hello().passport)

    async def open(
        self, peer: PeerId, request: wire.Frame, limit_s: float, permit: Permit | None = None
    ) -> AuditedStream:
        """A stream on which `request` was sent, under `permit` if it needs one.

        Raises:
            StreamLostError: the peer cannot be reached, or not within `limit_s` seconds.
        """
        return await self._opened(self._transport.open(peer), peer, request, limit_s, permit)

    async def open_bulk(self, peer: PeerId, request: wire.Frame, limit_s: float) -> AuditedStream:
        """As `open`, for a request that many bytes follow, in either direction."""
        return await self._opened(self._transport.open_bulk(peer), peer, request, limit_s)

    async def _opened(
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
    async def ask(self, peer: PeerId, request: wire.Frame, expected: type[F], max_bytes: int, limit_s: float) -> F: ...
    @overload
    async def ask(
        self, peer: PeerId, request: wire.Frame, expected: UnionType, max_bytes: int, limit_s: float
    ) -> Any: ...
    async def ask(self, peer: PeerId, request: wire.Frame, expected: Any, max_bytes: int, limit_s: float) -> Any:
        """One answer to one request.

        Raises:
            StreamLostError: no answer in time, or the peer is gone.
            ProtocolError: the answer is malformed, or a refusal.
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

    async def try_ask(
        self, peer: PeerId, request: wire.Frame, expected: type[F], max_bytes: int, limit_s: float
    ) -> F | None:
        """As `ask`, for a caller that goes on without the answer: None if there is none, or a refusal."""
        try:
            return await self.ask(peer, request, expected, max_bytes, limit_s)
        except (StreamLostError, ProtocolError):
            return None
