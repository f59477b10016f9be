"""Lets several streams share the encoding of a frame, so that a frame for many peers is copied and hashed only once."""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from swarm.net import wire

_KEPT_FRAMES = 4
"""Streams that keep up send a frame at nearly the same time. One that has fallen behind encodes it again."""


class EncodedFrame(NamedTuple):
    """A frame's bytes, and their digest for the ledger."""

    payload: bytes
    digest: bytes


class _Entry(NamedTuple):
    frame: wire.Frame
    release: str
    encoded: EncodedFrame


class SharedEncodings:
    """The encodings of the last few frames. It holds on to these frames, so its owner must `clear` it."""

    def __init__(self) -> None:
        self._entries = deque[_Entry](maxlen=_KEPT_FRAMES)
        self._encoding = asyncio.Lock()
        """Makes the other streams wait while a thread encodes a large frame, which they probably need too."""

    async def get(self, frame: wire.Frame, release: str, encode: Callable[[], Awaitable[EncodedFrame]]) -> EncodedFrame:
        """Return the encoding of this very object for a reader's release, and call `encode` if there is none."""
        async with self._encoding:
            for entry in self._entries:
                if entry.frame is frame and entry.release == release:
                    return entry.encoded
            encoded = await encode()
            self._entries.append(_Entry(frame, release, encoded))
            return encoded

    def clear(self) -> None:
        """Drop all frames and their encodings."""
        self._entries.clear()
