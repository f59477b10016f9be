"""Limits how many peers download from this one at the same time, and what each of them may request.

The servers of states and of corpora both use this. Data is requested in numbered *pieces*, and each piece waits until
the uplink can spare its bytes (`upload.py`).
"""

import asyncio
from collections.abc import AsyncGenerator, Collection
from contextlib import asynccontextmanager

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.sync.upload import Upload

BUSY = "busy"
"""The code of a refusal that asks the peer to try again a little later."""
KEEP_ALIVE_EVERY_S = 10.0
"""How often a downloader is told that its piece is waiting, because a slow uplink may take minutes to send one."""
IDLE_LIMIT_S = 60.0
"""How long a downloader may be silent before it loses its slot."""


class DownloadSlots:
    """Limits the peers that download at the same time to `slots`, or to more on a fast uplink. Each gets one slot."""

    def __init__(self, slots: int, upload: Upload) -> None:
        self._min_slots = slots
        self._upload = upload
        self._tasks_by_peer: dict[PeerId, asyncio.Task[None]] = {}

    @asynccontextmanager
    async def take_slot(self, downloader: PeerId) -> AsyncGenerator[bool]:
        """Hold a slot for a peer while the block runs, and yield whether one was free."""
        # A peer that asks again has given up its earlier stream, and inherits that stream's slot.
        earlier = self._tasks_by_peer.pop(downloader, None)
        if earlier is not None:
            earlier.cancel()
        if len(self._tasks_by_peer) >= max(self._min_slots, self._upload.slot_count):
            yield False
            return

        task = asyncio.current_task()
        assert task is not None
        self._tasks_by_peer[downloader] = task
        try:
            yield True
        finally:
            if self._tasks_by_peer.get(downloader) is task:
                del self._tasks_by_peer[downloader]

    async def wait_for_turn(self, stream: AuditedStream, size_bytes: int) -> None:
        """Wait until this many bytes may be sent, and meanwhile send keep-alives so that the downloader waits too."""
        turn = asyncio.create_task(self._upload.wait_for_turn(size_bytes))
        try:
            while True:
                done, _ = await asyncio.wait([turn], timeout=KEEP_ALIVE_EVERY_S)
                if done:
                    return turn.result()
                # This frame normally reports how many peers have joined a round. Here only its arrival matters.
                await stream.send(wire.Waiting(joined=0, expected=0))
        finally:
            turn.cancel()


class PieceRequests:
    """The pieces that a downloader has requested on one stream. `subject` names the data in error messages."""

    def __init__(self, piece_count: int, *, subject: str) -> None:
        self._piece_count = piece_count
        self._subject = subject
        self._requested = set[int]()

    def check_and_add(self, indices: Collection[int]) -> None:
        """Add the pieces of one request. Raises ProtocolError if one does not exist, or was requested before."""
        for index in indices:
            if not 0 <= index < self._piece_count:
                raise ProtocolError(f"{self._subject} has {self._piece_count} pieces, there is no piece {index}")
            if index in self._requested:
                raise ProtocolError(f"a request for the same piece of {self._subject} twice")
            self._requested.add(index)
