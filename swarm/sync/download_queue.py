"""Limits how many peers download from this one at once, and keeps them informed while they wait for their turn."""

import asyncio
from collections.abc import AsyncGenerator, Collection
from contextlib import asynccontextmanager

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.sync.upload import Upload

BUSY = "busy"
"""Code of the refusal that asks a peer to come again a little later."""
TELL_EVERY_S = 10.0
"""How often a guest is told that its piece waits for its turn: a slow uplink may take minutes for one."""
IDLE_LIMIT_S = 60.0
"""How long a guest may be silent before it loses its place."""


class Guests:
    """A limited number of places, one for each peer. A fast uplink has more than `most`."""

    def __init__(self, most: int, upload: Upload) -> None:
        self._most = most
        self._upload = upload
        self._served: dict[PeerId, asyncio.Task[None]] = {}

    @asynccontextmanager
    async def place(self, guest: PeerId) -> AsyncGenerator[bool]:
        """Takes a place for this peer while the block runs; yields whether there was one."""
        # A peer that asks again has given up its earlier stream, and gets the place of that stream.
        earlier = self._served.pop(guest, None)
        if earlier is not None:
            earlier.cancel()
        if len(self._served) >= max(self._most, self._upload.places):
            yield False
            return
        task = asyncio.current_task()
        assert task is not None
        self._served[guest] = task
        try:
            yield True
        finally:
            if self._served.get(guest) is task:
                del self._served[guest]

    async def turn(self, stream: AuditedStream, size_bytes: int) -> None:
        """Waits until so many bytes may go; meanwhile the guest hears that this donor has not stalled."""
        turn = asyncio.create_task(self._upload.turn(size_bytes))
        try:
            while not (await asyncio.wait([turn], timeout=TELL_EVERY_S))[0]:
                await stream.send(wire.Waiting(0, 0))
            turn.result()
        finally:
            turn.cancel()


def check_asked(wanted: Collection[int], asked: set[int], pieces: int, *, of: str) -> None:
    """Adds `wanted` pieces to `asked`. Raises ProtocolError for pieces that do not exist or were asked for before."""
    for index in wanted:
        if not 0 <= index < pieces:
            raise ProtocolError(f"{of} has {pieces} pieces, there is no piece {index}")
        if index in asked:
            raise ProtocolError(f"a request for the same piece of {of} twice")
        asked.add(index)
