"""A faulty transport that flips one bit in every piece of the state that its peer serves.

All other frames are correct, including the hashes that precede the pieces, so only checking each piece finds the error.
"""

from typing import Any, cast

from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.net.transport import Stream, StreamHandler, Transport


class _Liar:
    """Wraps a `Transport`, or one of the streams that it serves, and passes on everything but `serve` and `send`."""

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


def with_corruption[Honest: (Transport, Stream)](honest: Honest) -> Honest:
    """Wrap a transport so that it corrupts the state on the streams that other peers open."""
    return cast(Honest, _Liar(honest))


def corrupt_frame(frame: bytes) -> bytes:
    """Flip one bit if the frame is a piece of the state, and return any other frame unchanged."""
    try:
        piece = wire.decode(frame, wire.StateChunk)
    except ProtocolError:
        return frame
    data = bytearray(piece.data)
    data[len(data) // 2] ^= 1
    return wire.encode(wire.StateChunk(piece.index, bytes(data)))
