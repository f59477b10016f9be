"""Serves commit records and pieces of the state to admitted peers that are catching up.

The state is the Shared Base and the outer optimizer's vectors, and a *piece* is one chunk of one of them. A downloader
first gets the hashes of all pieces (their Merkle *leaves*), and then requests pieces. Rounds change the state
meanwhile, so there are two kinds of download:

- A newcomer that applies each new round to the pieces that it already has sets `GetState.follows`. It is served from
  the head's own vectors, and its stream simply ends at the next commit.
- All others, such as exports, need every piece from the same round. They are served from a copy that stays unchanged
  (`pinned_states.py`).

Training has priority, so pieces wait for their turn on the uplink (`upload.py`), and the event loop is never blocked
for more than one piece. Only as many newcomers as fill the uplink are served at once, and the others must ask
elsewhere.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress

from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.storage.head import Head
from swarm.storage.store import Store
from swarm.sync.download_slots import BUSY, IDLE_LIMIT_S, DownloadSlots, PieceRequests
from swarm.sync.pinned_states import MAX_PINNED_STATES, AllStatesInUseError, PinnedStates
from swarm.sync.upload import Upload
from swarm.vector.digest import chunk_bytes, merkle_root, state_leaf
from swarm.vector.grid import Readable
from swarm.vector.stored import StoredVector

MAX_RECORDS_PER_REQUEST = 256
MAX_NEWCOMERS = 4
"""The number of simultaneous downloads, unless the uplink is fast. Each holds one piece in memory."""
_NO_SLOT = wire.Refusal(BUSY, "this peer gives its state to others just now")


class StateServer:
    """Answers one peer's requests for records and states."""

    def __init__(self, run: Run, store: Store, upload: Upload) -> None:
        self._run = run
        self._store = store
        self._upload = upload
        self._slots = DownloadSlots(MAX_NEWCOMERS, upload)
        self._pinned = PinnedStates(run, store)
        self.on_damage: Callable[[], None] = lambda: None
        """Called when a piece that is about to be sent does not match its hash."""
        self.last_sent_s = -math.inf
        """The time on the monotonic clock at which a record or a piece was last sent to another peer."""

    async def give_records(self, stream: AuditedStream, request: wire.GetRecords) -> None:
        """Send the records from round `request.first` on, followed by `Missing` to mark the end.

        A request with a `count` is for a batch of old records, which is throttled like a download. One without is for
        the newest records, which are sent at once.
        """
        if not 1 <= request.first <= wire.MAX_ROUND:
            raise ProtocolError(f"there is no round {request.first}")

        is_old_batch = request.count != 0
        count = request.count if 0 < request.count < MAX_RECORDS_PER_REQUEST else MAX_RECORDS_PER_REQUEST
        for round_number in range(request.first, request.first + count):
            record = self._store.load_record(round_number)
            if record is None:
                break
            if is_old_batch:
                await self._throttle_old_record(len(record))
                await asyncio.sleep(0)
            await stream.send(wire.RecordIs(record))
            self.last_sent_s = monotonic_s()
        await stream.send(wire.Missing())

    async def _throttle_old_record(self, size_bytes: int) -> None:
        """Wait until the uplink can spare these bytes, so that a long batch does not slow down the rounds."""
        await self._upload.wait_for_turn(size_bytes)

    async def give_state(self, stream: AuditedStream, request: wire.GetState, head: Head) -> None:
        """Send a state's Merkle leaves, and then the pieces that this request and later ones on the stream name.

        A piece's index is `vector * chunks + chunk`, where vector 0 is the Shared Base.
        """
        if request.follows and request.round == head.round + 1:
            await stream.send(wire.Refusal(BUSY, "this peer has yet to commit that round"))
        elif request.follows and request.round == head.round and head.leaves:
            await self.give_vectors(stream, request, head.vectors, head.leaves)
        else:
            await self._give_pinned_state(stream, request, head)

    async def give_vectors(
        self, stream: AuditedStream, request: wire.GetState, state: Sequence[Readable], leaves: tuple[bytes, ...]
    ) -> None:
        """Like `give_state`, but for vectors that the caller owns. If the caller releases them, the download ends."""
        async with self._slots.take_slot(stream.remote) as has_slot:
            if has_slot:
                await self._send_pieces(stream, request, state, leaves)
            else:
                await stream.send(_NO_SLOT)

    async def _give_pinned_state(self, stream: AuditedStream, request: wire.GetState, head: Head) -> None:
        async with self._slots.take_slot(stream.remote) as has_slot:
            if not has_slot:
                await stream.send(_NO_SLOT)
                return

            try:
                with head.pin() as head_copy:  # The next round may commit meanwhile.
                    state = await self._pinned.pin(request.round, head_copy)
            except AllStatesInUseError:
                await stream.send(wire.Refusal(BUSY, f"this peer gives {MAX_PINNED_STATES} other states just now"))
                return
            if state is None:
                await stream.send(wire.Missing())
                return

            with self._pinned.downloading(state):
                await self._send_pieces(stream, request, state.vectors, state.leaves)

    async def _send_pieces(
        self, stream: AuditedStream, request: wire.GetState, state: Sequence[Readable], leaves: tuple[bytes, ...]
    ) -> None:
        """Serve one newcomer until it closes its stream, breaks the rules or is silent for too long.

        No piece is sent twice on one stream, so that a newcomer cannot keep a state pinned for ever.
        """
        round_number = request.round
        requests = PieceRequests(len(leaves), subject="a state")
        requests.check_and_add(request.wanted)
        await stream.send(wire.StateIs(leaves))
        # The timeout is meant for chunks of the default size, and this run's are `chunk_size_ratio` times as large.
        if stream.send_timeout_s is not None:
            stream.send_timeout_s *= self._run.chunk_size_ratio

        while True:
            for index in request.wanted:
                if _is_released(state):
                    await stream.send(wire.Missing())
                    return

                # Check every piece before it leaves. The trainer can write to the Shared Base's memory, and this must
                # not give it a way to send out its data.
                data = self._read_verified(state, leaves, index)
                if data is None:
                    self._pinned.unpin(merkle_root(leaves))
                    self.on_damage()
                    stream.close()
                    return

                await self._slots.wait_for_turn(stream, len(data))
                await stream.send(wire.StateChunk(index, data))
                self.last_sent_s = monotonic_s()
                await asyncio.sleep(0)

            async with asyncio.timeout(IDLE_LIMIT_S):
                request = await stream.receive(wire.GetState, wire.MAX_REQUEST_BYTES)
            if request.round != round_number:
                raise ProtocolError("a request for another state than the stream's")
            requests.check_and_add(request.wanted)

    def _read_verified(self, state: Sequence[Readable], leaves: tuple[bytes, ...], index: int) -> bytes | None:
        """Return a copy of a piece, or None if it does not match its leaf."""
        vector, chunk = divmod(index, self._run.grid.chunks)
        data = b""
        with suppress(StateError):  # A file that cannot be read counts as damaged too.
            data = bytes(chunk_bytes(state[vector][self._run.grid.bounds(chunk)]))
        return data if state_leaf(vector, chunk, data) == leaves[index] else None


def _is_released(state: Sequence[Readable]) -> bool:
    """Return whether a state's vectors are gone, as the head's are after the next commit."""
    base_N = state[0]
    return isinstance(base_N, StoredVector) and base_N.version.is_released
