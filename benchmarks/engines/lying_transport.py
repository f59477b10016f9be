"""A transport that changes one bit in the middle of every piece of the state that its peer gives.

All other frames are right, the leaves before the pieces included. So only a check of each piece finds the error.
"""

from typing import Any, TypeVar, cast

from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.transport import Stream, StreamHandler, Transport

_Honest = TypeVar("_Honest", Transport, Stream)


class _Liar:
    """Stands in for a `Transport`, or for one of the streams that it serves."""

    def __init__(self, honest: Any) -> None:
        self._honest = honest

    def __getattr__(self, name: str) -> Any:
        return getattr(self._honest, name)

    async def serve(self, handler: StreamHandler) -> None:
        async def lie(stream: Stream) -> None:
            await handler(with_corruption(stream))

        await self._honest.serve(lie)

    async def send(self, frame: bytes) -> None:
        await self._honest.send(corrupt_frame(frame))


def with_corruption(honest: _Honest) -> _Honest:
    """The same transport, but it lies on the streams that other peers open."""
    return cast(_Honest, _Liar(honest))


def corrupt_frame(frame: bytes) -> bytes:
    """A piece of the state with one bit changed; any other frame as it is."""
    try:
        piece = wire.decode(frame, wire.StateChunk)
    except ProtocolError:
        return frame
    data = bytearray(piece.data)
    data[len(data) // 2] ^= 1
    return wire.encode(wire.StateChunk(piece.index, bytes(data)))
