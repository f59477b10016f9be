"""Restores the newest or a past head from a state folder: a snapshot that fits its record, then the later rounds.

Damaged files are reported and set aside under another name. The swarm has their content.
"""

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

from swarm.chain.position import ChainPosition, stored_digest, stored_position, stored_state_digest
from swarm.chain.records import value_in
from swarm.chain.run import Run
from swarm.clock import WallClock, monotonic_s
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.head import Head, replay_round
from swarm.storage.store import Store
from swarm.storage.stored_chain import Archive
from swarm.storage.tensors import FileVector, open_vectors
from swarm.vector.digest import merkle_root, merkle_root_async, state_leaves, state_leaves_async
from swarm.vector.grid import FLOAT32, Readable, dtype_of
from swarm.vector.stored import StoredVector

_SAY_EVERY_S = 15.0


async def resume(run: Run, store: Store, say: Callable[[str], None], *, until: int = wire.MAX_ROUND) -> Head | None:
    """The latest head this store can prove, up to round `until`, or None if it holds none.

    Raises:
        StateError: the disk refuses the chunk store.
    """
    for round_number in (number for number in store.snapshots() if number <= until):
        if until == wire.MAX_ROUND and (damaged := _damaged_ranges(run, store, round_number)):
            _set_aside_record(store, damaged, say)
            continue
        head = await _head_at(run, store, round_number)
        if head is not None:
            return await _replay(run, store, head, say, until)
        say(f"the snapshot of round {round_number} is damaged: it is kept aside, and an older one is used")
        store.set_aside_snapshot(round_number)
    return None


def read_initial_weights(path: Path) -> FileVector | None:
    """Opens the base of state 0 in its safetensors file; None if there is no such file.

    Raises:
        StateError: the file is no state 0 file.
    """
    try:
        return open_vectors(path, only="base")["base"]
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, OSError) as error:
        raise StateError(f"{path} is not a state 0 file: {error}") from None


def initial_state_leaves(run: Run, base_N: Readable) -> tuple[bytes, ...] | None:
    """The Merkle leaves of state 0, or None if this is not the base in the charter. Nothing is copied."""
    if not _fits(run, base_N) or dtype_of(base_N) != FLOAT32:
        return None
    leaves = state_leaves(run.fragments.whole, base_N, initial_outer_state(run))
    return leaves if merkle_root(leaves).hex() == run.charter.model.state_digest else None


def initial_outer_state(run: Run, chunks: ChunkStores | None = None) -> tuple[StoredVector, ...]:
    """The outer optimiser's vectors of state 0. They take no room."""
    grid = run.fragments.whole
    store = (chunks or ChunkStores()).of_vector(grid, 1, run.rule.state_dtype)
    return tuple(StoredVector.zeros(grid, store, dtype) for dtype in run.rule.dtypes[1:])


async def digest_of_snapshot(run: Run, vectors: Sequence[Readable]) -> bytes | None:
    """The state digest of a snapshot's vectors; None if they are not those of this run, or cannot be read."""
    with suppress(StateError):
        if _is_whole(run, vectors):
            return await merkle_root_async(await state_leaves_async(run.fragments.whole, vectors))
    return None


def _is_whole(run: Run, vectors: Sequence[Readable]) -> bool:
    return tuple(map(dtype_of, vectors)) == run.rule.dtypes and all(_fits(run, vector_N) for vector_N in vectors)


def _fits(run: Run, vector_N: Readable) -> bool:
    return vector_N.size == run.fragments.whole.elements and vector_N[:0].ndim == 1


def _damaged_ranges(run: Run, store: Store, last: int) -> int | None:
    """A round before `last` whose record is damaged or missing, although secure sums still need its ranges."""
    first = last if run.secure is None else max(1, last - run.fragments.count + 1)
    with suppress(ProtocolError):  # `_head_at` refuses a damaged last record
        for number in reversed(range(first, last)):
            if stored_digest(store.load_record, number) != value_in(store.load_record(number + 1) or b"").previous:
                return number
    return None


def _set_aside_record(store: Store, round_number: int, say: Callable[[str], None]) -> None:
    say(f"the record of round {round_number} is damaged: it is kept aside, and the swarm is asked for it")
    store.set_aside_record(round_number)


async def _head_at(run: Run, store: Store, round_number: int) -> Head | None:
    found, grid = await store.fetch_snapshot(round_number), run.fragments.whole
    if found is None or not _is_whole(run, found):
        return None
    mark = stored_position(run, store.load_record, round_number)
    if mark is None:
        return None
    try:
        vectors = await store.chunks.copy_state(grid, found if round_number else found[:1])
    except StateError:
        if await digest_of_snapshot(run, found) is None:
            return None
        raise  # the chunk store has refused, and the snapshot is not to blame
    with Head.at(mark, vectors if round_number else (*vectors, *initial_outer_state(run, store.chunks))) as head:
        leaves = await state_leaves_async(grid, head.vectors)
        return (
            Head.at(mark, head.pin().vectors, leaves) if await merkle_root_async(leaves) == mark.state_digest else None
        )


async def _replay(run: Run, store: Store, head: Head, say: Callable[[str], None], until: int) -> Head | None:
    """Applies the rounds after the snapshot, as far as their records and results are kept. Takes `head` over."""
    archive, said_s = Archive(run, store), monotonic_s()
    while head.round < until and (data := store.load_record(head.round + 1)) is not None:
        if monotonic_s() - said_s >= _SAY_EVERY_S:
            said_s = monotonic_s()
            say(f"replaying the rounds since the last checkpoint: round {head.round + 1}")
        try:
            decided = head.mark.verify(run, data)
        except ProtocolError:
            _set_aside_record(store, head.round + 1, say)
            return head
        results = () if decided.value.keeps_base else await archive.results(decided.value, decided.digest)
        if results is None:
            return head
        after = await replay_round(run, head, decided, results)
        if after is None:  # the wrong step has written over the head
            return await resume(run, store, say, until=head.round)
        head = after
    return head


class Restorer:
    """One peer's past states."""

    def __init__(self, run: Run, store: Store, wall_clock: WallClock, say: Callable[[str], None]) -> None:
        self._run = run
        self._store = store
        self._wall_clock = wall_clock
        self._say = say
        self.lock = asyncio.Lock()
        """Held while the store goes to another chain. Its files then do not fit each other, and would seem damaged."""
        self._checked: dict[int, tuple[object, ...]] = {}
        """Each round's record and file times when its checkpoint was hashed. So no guest makes this peer read much."""
        self._replayable: dict[int, bytes] = {}
        self._restored: Head | None = None

    async def offers(self, until: int) -> AsyncGenerator[wire.Restorable]:
        """The states up to a round that checkpoints and the results after them give, newest first."""
        rounds = [number for number in self._store.snapshots() if number <= until]
        for after, first in pairwise((until + 1, *rounds)):
            async with self.lock:
                found = [self._offer(first)] if await self._is_sound(first) else []
                while found and (number := first + len(found)) < after and await self._can_replay(number):
                    found.append(self._offer(number))
            for offer in reversed(found):
                yield offer

    async def prepare(self, round_number: int, record: bytes) -> bool:
        """Restores a state and holds it for `take`, since its files may go at any commit. False if that fails."""
        async with self.lock:
            head = await resume(self._run, self._store, self._say, until=round_number)
        if head is None:
            return False
        if (head.round, head.record_digest) != (round_number, record):
            head.release()
            return False
        self.release()
        self._restored = head
        return True

    async def take(self, at: ChainPosition) -> Head | None:
        """The state at a point of this peer's chain, for the caller to release; None if it cannot be restored."""
        if self._restored is None or self._restored.mark != at:
            self.release()
            await self.prepare(at.round, at.digest)
        head, self._restored = self._restored, None
        return head

    def release(self) -> None:
        if self._restored is not None:
            self._restored.release()
        self._restored = None

    def _offer(self, number: int) -> wire.Restorable:
        times = self._store.written_at(number)
        age_s = max(0.0, self._wall_clock() - min(times)) if times else None
        return wire.Restorable(number, stored_digest(self._store.load_record, number) or b"", age_s)

    async def _is_sound(self, number: int) -> bool:
        run, store = self._run, self._store
        wanted = stored_state_digest(run, store.load_record, number)
        files = (wanted, *store.written_at(number))
        if wanted is None or number not in store.snapshots():
            return False
        if self._checked.get(number) == files:
            return True
        if await digest_of_snapshot(run, await store.fetch_snapshot(number) or ()) == wanted:
            kept = set(store.snapshots())
            self._checked = {each: seen for each, seen in self._checked.items() if each in kept} | {number: files}
            return True
        if number in store.snapshots():  # or it was thinned away meanwhile
            self._say(f"the checkpoint of round {number} is damaged: it is kept aside, and not offered")
            store.set_aside_snapshot(number)
        return False

    async def _can_replay(self, number: int) -> bool:
        archive = Archive(self._run, self._store)
        with suppress(ProtocolError):  # a damaged record
            decided = archive.committed(number)
            if decided is None or decided.value.keeps_base:
                return decided is not None
            chunks = range(len(decided.value.chunk_digests))
            # Once all chunks were right, the first one tells whether their file is still there.
            for chunk in chunks[:1] if self._replayable.pop(number, None) == decided.digest else chunks:
                await asyncio.sleep(0)
                if archive.result(decided.value, decided.digest, chunk) is None:
                    return False
            self._replayable[number] = decided.digest
            return True
        return False
