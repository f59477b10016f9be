"""Gives records and verified pieces of the state to admitted peers that catch up.

A newcomer that follows the rounds gets its pieces from the head's own vectors, until the next commit. Exports, older
releases and newcomers of runs with quick rounds need one state for longer. Such a state is pinned here until `HELD_S`
after the last request for it, however far the head has moved. A snapshot is given from its file.

Training comes first: pieces wait for their turn (`upload.py`), and the event loop never waits for more than one piece.
Only as many newcomers as fill the uplink are served at once. Others are refused, and ask elsewhere.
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
from swarm.vector.digest import chunk_bytes, merkle_root, root_by_turns, state_leaf
from swarm.vector.grid import Readable
from swarm.vector.stored import StoredVector, pin_all, release_all

MAX_RECORDS_PER_REQUEST = 256
MAX_NEWCOMERS = 4
"""Downloads served at once, unless the uplink is fast; each holds one piece of memory in flight."""
HELD_STATES = 2
"""States held for downloads. Each takes the room of the chunks that rounds have changed since: at most one state's."""
HELD_S = 300.0
"""How long a state is held after the last request for it: a newcomer that was killed may come back."""
_TIMER_SLACK_S = 0.1
"""A timer may fire a little early, and the state would then stay until the next download."""
_NO_SLOT = wire.Refusal(BUSY, "this peer gives its state to others just now")


@dataclass
class _PinnedState:
    """A state that newcomers download. Its vectors do not change while they are held here."""

    vectors: Sequence[Readable]
    leaves: tuple[bytes, ...]
    used_s: float
    users: int = 0

    def release(self) -> None:
        release_all([vector_N for vector_N in self.vectors if isinstance(vector_N, StoredVector)])


class StateServer:
    """Serves the head's state, the states held for downloads, and the snapshots on disk."""

    def __init__(self, run: Run, store: Store, upload: Upload) -> None:
        self._run = run
        self._store = store
        self._upload = upload
        self._slots = DownloadSlots(MAX_NEWCOMERS, upload)
        self._pinned: dict[bytes, _PinnedState] = {}
        """By state digest, since after a change of chains a round has another state."""
        self._holding = asyncio.Lock()
        self.on_damage: Callable[[], None] = lambda: None
        """Called when a piece in memory does not have its hash."""
        self.gave_s = -math.inf
        """When a record or a piece last went to another peer."""

    async def give_records(self, stream: AuditedStream, request: wire.GetRecords) -> None:
        """Sends the records from a round on, then `Missing`."""
        if not 1 <= request.first <= wire.MAX_ROUND:
            raise ProtocolError(f"there is no round {request.first}")
        count = request.count if 0 < request.count < MAX_RECORDS_PER_REQUEST else MAX_RECORDS_PER_REQUEST
        for round_number in range(request.first, request.first + count):
            record = self._store.load_record(round_number)
            if record is None:
                break
            if request.count:
                await self._record_turn(len(record))
                await asyncio.sleep(0)
            await stream.send(wire.RecordIs(record))
            self.gave_s = monotonic_s()
        await stream.send(wire.Missing())

    async def _record_turn(self, size_bytes: int) -> None:
        """Batches of old records share the uplink with rounds, like pieces of a state."""
        await self._upload.turn(size_bytes)

    async def give_state(self, stream: AuditedStream, request: wire.GetState, head: Head) -> None:
        """Sends the leaves of a state, then the pieces that this request and later ones on the same stream name.

        The index of a piece is vector x chunks + chunk; vector 0 is the base.
        """
        if request.follows and request.round == head.round + 1:
            await stream.send(wire.Refusal(BUSY, "this peer has yet to commit that round"))
            return
        if request.follows and request.round == head.round and head.leaves:
            await self.give_vectors(stream, request, head.vectors, head.leaves)
            return
        async with self._slots.take_slot(stream.remote) as has_slot:
            with head.pin() as pinned:  # the next round may commit meanwhile
                held = await self._hold(request.round, pinned) if has_slot else _NO_SLOT
            if isinstance(held, wire.Frame):
                await stream.send(held)
                return
            held.users += 1
            try:
                await self._give(stream, request, held.vectors, held.leaves)
            finally:
                held.users -= 1
                held.used_s = monotonic_s()
                asyncio.get_running_loop().call_later(HELD_S + _TIMER_SLACK_S, self._release_unused)

    async def give_vectors(
        self, stream: AuditedStream, request: wire.GetState, state: Sequence[Readable], leaves: tuple[bytes, ...]
    ) -> None:
        """As `give_state` for vectors that the caller keeps. If it releases them, the download ends."""
        async with self._slots.take_slot(stream.remote) as has_slot:
            await (self._give(stream, request, state, leaves) if has_slot else stream.send(_NO_SLOT))

    async def _give(
        self, stream: AuditedStream, request: wire.GetState, state: Sequence[Readable], leaves: tuple[bytes, ...]
    ) -> None:
        """Serves one newcomer until it closes its stream, breaks the rules or is silent for too long.

        No piece is given twice over one stream, so that no newcomer can hold a state here for ever.
        """
        round_number = request.round
        asked = set[int]()
        note_requested(request.wanted, asked, len(leaves), of="a state")
        await stream.send(wire.StateIs(leaves))
        if stream.patience_s is not None:
            stream.patience_s *= self._run.coarseness
        while True:
            for index in request.wanted:
                if isinstance(state[0], StoredVector) and state[0].version.is_released:
                    await stream.send(wire.Missing())
                    return
                vector, chunk = divmod(index, self._run.grid.chunks)
                data = b""
                with suppress(StateError):  # a file that cannot be read is damaged too
                    data = bytes(chunk_bytes(state[vector][self._run.grid.bounds(chunk)]))
                if state_leaf(vector, chunk, data) != leaves[index]:
                    # The trainer can write to the memory of a base, and the trainer's data may not leave.
                    self._drop(merkle_root(leaves))
                    self.on_damage()
                    stream.close()
                    return
                await self._slots.turn(stream, len(data))
                await stream.send(wire.StateChunk(index, data))
                self.gave_s = monotonic_s()
                await asyncio.sleep(0)
            async with asyncio.timeout(IDLE_LIMIT_S):
                request = await stream.receive(wire.GetState, wire.MAX_REQUEST_BYTES)
            if request.round != round_number:
                raise ProtocolError("a request for another state than the stream's")
            note_requested(request.wanted, asked, len(leaves), of="a state")

    def _release_unused(self) -> None:
        """Releases states that no newcomer has asked for during `HELD_S`."""
        now_s = monotonic_s()
        for digest, held in list(self._pinned.items()):
            if not held.users and now_s - held.used_s >= HELD_S:
                self._drop(digest)

    def _drop(self, digest: bytes) -> None:
        if (held := self._pinned.pop(digest, None)) is not None:
            held.release()

    async def _hold(self, round_number: int, head: Head) -> _PinnedState | wire.Missing | wire.Refusal:
        """The state after a round of this peer's chain, with its leaves, or the answer if it cannot be given."""
        is_head = round_number == head.round
        digest = head.state_digest if is_head else stored_state_digest(self._run, self._store.load_record, round_number)
        if digest is None:
            return wire.Missing()
        async with self._holding:  # many newcomers come at once, and the state is hashed once
            self._release_unused()
            held = self._pinned.get(digest)
            if held is None:
                unused = [other for other, state in self._pinned.items() if not state.users]
                if len(self._pinned) >= HELD_STATES and not unused:
                    return wire.Refusal(BUSY, f"this peer gives {HELD_STATES} other states just now")
                held = await self._read(round_number, head, digest)
                if held is None:
                    return wire.Missing()
                if len(self._pinned) >= HELD_STATES:
                    self._drop(min(unused, key=lambda other: self._pinned[other].used_s))
                self._pinned[digest] = held
            held.used_s = monotonic_s()
            return held

    async def _read(self, round_number: int, head: Head, digest: bytes) -> _PinnedState | None:
        """None if this peer has no state with that digest."""
        is_head = round_number == head.round
        vectors = head.vectors if is_head else await self._store.fetch_snapshot(round_number) or ()
        try:
            leaves = head.leaves if is_head and head.leaves else await self._leaves_of(vectors)
        except StateError:
            return None
        if await root_by_turns(leaves) != digest:
            return None
        return _PinnedState(pin_all(head.vectors) if is_head else vectors, leaves, monotonic_s())

    async def _leaves_of(self, vectors: Sequence[Readable]) -> tuple[bytes, ...]:
        grid = self._run.grid
        leaves: list[bytes] = []
        for vector, vector_N in enumerate(vectors):
            for chunk in range(grid.chunks):
                leaves.append(state_leaf(vector, chunk, chunk_bytes(vector_N[grid.bounds(chunk)])))
                await asyncio.sleep(0)
        return tuple(leaves)
