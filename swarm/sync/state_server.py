"""Serves commit records and pieces of the state to admitted peers that are catching up.

A *piece* is one chunk of one of the state's vectors. A downloader gets its pieces from one of three places:

- The head's own vectors, if it sets `GetState.follows`. Such a newcomer keeps up with new rounds while it downloads, so
  it can cope with the stream ending at the next commit.
- A *pinned* state, which is a copy-on-write copy of a head that stays unchanged while rounds commit. This is for
  downloaders that need all pieces from the same round: exports, older releases, and newcomers to runs with short
  rounds. It is released `PINNED_S` after the last request for it.
- The file of a *snapshot*, which is a checkpoint of an earlier round on disk.

Training has priority, so pieces wait for their turn on the uplink (`upload.py`), and the event loop is never blocked
for more than one piece. Only as many newcomers as fill the uplink are served at once, and the others must ask
elsewhere.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from swarm.chain.position import stored_state_digest
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.net.audited import AuditedStream
from swarm.storage.head import Head
from swarm.storage.store import Store
from swarm.sync.upload import BUSY, IDLE_LIMIT_S, DownloadSlots, Upload, note_requested
from swarm.vector.digest import chunk_bytes, merkle_root, merkle_root_async, state_leaf
from swarm.vector.grid import Readable
from swarm.vector.stored import StoredVector, pin_all, release_all

MAX_RECORDS_PER_REQUEST = 256
MAX_NEWCOMERS = 4
"""The number of simultaneous downloads, unless the uplink is fast. Each holds one piece in memory."""
MAX_PINNED_STATES = 2
"""The most states pinned for downloads. Each costs the chunks that rounds have changed since, at most a whole state."""
PINNED_S = 300.0
"""How long a state stays pinned after the last request for it, because a newcomer that was killed may come back."""
_TIMER_SLACK_S = 0.1
"""A timer may fire a little early, in which case the state would stay pinned until the next download."""
_NO_SLOT = wire.Refusal(BUSY, "this peer gives its state to others just now")


@dataclass
class _PinnedState:
    """A state that newcomers are downloading. Its vectors do not change while it is pinned."""

    vectors: Sequence[Readable]
    leaves: tuple[bytes, ...]
    used_s: float
    """When it was last requested, or a download of it last ended, on the monotonic clock."""
    users: int = 0
    """The number of downloads in progress."""

    def release(self) -> None:
        release_all([vector_N for vector_N in self.vectors if isinstance(vector_N, StoredVector)])


class StateServer:
    """Serves records, the head's state, states pinned for downloads, and the snapshots on disk."""

    def __init__(self, run: Run, store: Store, upload: Upload) -> None:
        self._run = run
        self._store = store
        self._upload = upload
        self._slots = DownloadSlots(MAX_NEWCOMERS, upload)
        self._pinned: dict[bytes, _PinnedState] = {}
        """The pinned states by digest rather than by round, because a switch of chains gives a round another state."""
        self._pinning = asyncio.Lock()
        self.on_damage: Callable[[], None] = lambda: None
        """Called when a piece that is about to be sent does not match its hash."""
        self.last_sent_s = -math.inf
        """The time on the monotonic clock at which a record or a piece was last sent to another peer."""

    async def give_records(self, stream: AuditedStream, request: wire.GetRecords) -> None:
        """Send the records from round `request.first` on, followed by `Missing` to mark the end.

        A positive `request.count` asks for a batch of old records, which is throttled like a download. A count of 0
        asks for the newest records, which are sent at once.
        """
        if not 1 <= request.first <= wire.MAX_ROUND:
            raise ProtocolError(f"there is no round {request.first}")

        count = request.count if 0 < request.count < MAX_RECORDS_PER_REQUEST else MAX_RECORDS_PER_REQUEST
        for round_number in range(request.first, request.first + count):
            record = self._store.load_record(round_number)
            if record is None:
                break
            if request.count:
                await self._throttle_old_record(len(record))
                await asyncio.sleep(0)
            await stream.send(wire.RecordIs(record))
            self.last_sent_s = monotonic_s()
        await stream.send(wire.Missing())

    async def _throttle_old_record(self, size_bytes: int) -> None:
        """Wait until the uplink has room for an old record, so that a long batch does not slow down the rounds."""
        await self._upload.wait_for_turn(size_bytes)

    async def give_state(self, stream: AuditedStream, request: wire.GetState, head: Head) -> None:
        """Send a state's Merkle leaves, and then the pieces that this request and later ones on the stream name.

        A piece's index is `vector * chunks + chunk`, where vector 0 is the Shared Base.
        """
        if request.follows and request.round == head.round + 1:
            await stream.send(wire.Refusal(BUSY, "this peer has yet to commit that round"))
            return
        if request.follows and request.round == head.round and head.leaves:
            await self.give_vectors(stream, request, head.vectors, head.leaves)
            return

        async with self._slots.take_slot(stream.remote) as has_slot:
            if not has_slot:
                await stream.send(_NO_SLOT)
                return
            with head.pin() as pinned_head:  # The next round may commit meanwhile.
                state = await self._pin_state(request.round, pinned_head)
            if isinstance(state, wire.Frame):  # The state is unavailable, and this is the `Missing` or `Refusal`.
                await stream.send(state)
                return

            state.users += 1
            try:
                await self._send_pieces(stream, request, state.vectors, state.leaves)
            finally:
                state.users -= 1
                state.used_s = monotonic_s()
                asyncio.get_running_loop().call_later(PINNED_S + _TIMER_SLACK_S, self._release_unused)

    async def give_vectors(
        self, stream: AuditedStream, request: wire.GetState, state: Sequence[Readable], leaves: tuple[bytes, ...]
    ) -> None:
        """Like `give_state`, but for vectors that the caller owns. If the caller releases them, the download ends."""
        async with self._slots.take_slot(stream.remote) as has_slot:
            if has_slot:
                await self._send_pieces(stream, request, state, leaves)
            else:
                await stream.send(_NO_SLOT)

    async def _send_pieces(
        self, stream: AuditedStream, request: wire.GetState, state: Sequence[Readable], leaves: tuple[bytes, ...]
    ) -> None:
        """Serve one newcomer until it closes its stream, breaks the rules or is silent for too long.

        No piece is sent twice on one stream, so that a newcomer cannot keep a state pinned for ever.
        """
        round_number = request.round
        asked = set[int]()
        note_requested(request.wanted, asked, len(leaves), of="a state")  # Raises for unknown or repeated pieces.
        await stream.send(wire.StateIs(leaves))
        # The timeout for one send is meant for chunks of the default size, and `coarseness` is this run's multiple.
        if stream.patience_s is not None:
            stream.patience_s *= self._run.chunk_size_ratio

        while True:
            for index in request.wanted:
                if isinstance(state[0], StoredVector) and state[0].version.is_released:
                    await stream.send(wire.Missing())
                    return

                # Check every piece before it leaves. The trainer can write to the Shared Base's memory, and this must
                # not give it a way to send out its data.
                data = self._read_verified(state, leaves, index)
                if data is None:
                    self._unpin(merkle_root(leaves))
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
            note_requested(request.wanted, asked, len(leaves), of="a state")

    def _read_verified(self, state: Sequence[Readable], leaves: tuple[bytes, ...], index: int) -> bytes | None:
        """Return a copy of a piece, or None if it does not match its leaf."""
        vector, chunk = divmod(index, self._run.grid.chunks)
        data = b""
        with suppress(StateError):  # A file that cannot be read counts as damaged too.
            data = bytes(chunk_bytes(state[vector][self._run.grid.bounds(chunk)]))
        return data if state_leaf(vector, chunk, data) == leaves[index] else None

    def _release_unused(self) -> None:
        """Release the states that nobody has requested for `PINNED_S`."""
        now_s = monotonic_s()
        for digest, state in list(self._pinned.items()):
            if not state.users and now_s - state.used_s >= PINNED_S:
                self._unpin(digest)

    def _unpin(self, digest: bytes) -> None:
        state = self._pinned.pop(digest, None)
        if state is not None:
            state.release()

    async def _pin_state(self, round_number: int, head: Head) -> _PinnedState | wire.Missing | wire.Refusal:
        """Pin and return the state after a round of this peer's chain, or return the answer if that is impossible."""
        is_head = round_number == head.round
        digest = head.state_digest if is_head else stored_state_digest(self._run, self._store.load_record, round_number)
        if digest is None:
            return wire.Missing()

        async with self._pinning:  # If many newcomers come at once, the state is still hashed only once.
            self._release_unused()
            state = self._pinned.get(digest)
            if state is None:
                # At the limit, the least recently used idle state makes way, but only once the new one has loaded.
                unused = [other for other, pinned in self._pinned.items() if not pinned.users]
                if len(self._pinned) >= MAX_PINNED_STATES and not unused:
                    return wire.Refusal(BUSY, f"this peer gives {MAX_PINNED_STATES} other states just now")
                state = await self._load_state(round_number, head, digest)
                if state is None:
                    return wire.Missing()
                if len(self._pinned) >= MAX_PINNED_STATES:
                    self._unpin(min(unused, key=lambda other: self._pinned[other].used_s))
                self._pinned[digest] = state
            state.used_s = monotonic_s()
            return state

    async def _load_state(self, round_number: int, head: Head, digest: bytes) -> _PinnedState | None:
        """Return a round's state from the head or a snapshot, or None if this peer has none with that digest."""
        is_head = round_number == head.round
        vectors = head.vectors if is_head else await self._store.fetch_snapshot(round_number)
        if vectors is None:
            vectors = ()

        try:
            leaves = head.leaves if is_head and head.leaves else await self._compute_leaves(vectors)
        except StateError:
            return None
        if await merkle_root_async(leaves) != digest:
            return None
        return _PinnedState(pin_all(head.vectors) if is_head else vectors, leaves, monotonic_s())

    async def _compute_leaves(self, vectors: Sequence[Readable]) -> tuple[bytes, ...]:
        grid = self._run.grid
        leaves: list[bytes] = []
        for vector, vector_N in enumerate(vectors):
            for chunk in range(grid.chunks):
                leaves.append(state_leaf(vector, chunk, chunk_bytes(vector_N[grid.bounds(chunk)])))
                await asyncio.sleep(0)
        return tuple(leaves)
