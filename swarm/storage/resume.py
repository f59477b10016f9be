"""Restores a head from a state folder: the newest snapshot that fits its record, then the rounds after it.

Damaged files are reported and set aside under another name. The swarm has their content.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np

from swarm.chain.position import ChainPosition, kept_mark
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.head import Head, replay_round
from swarm.storage.store import Store
from swarm.storage.stored_chain import Archive
from swarm.storage.tensors import FileVector, open_vectors
from swarm.vector.digest import leaves_by_turns, root_of_state, state_leaves
from swarm.vector.grid import Readable
from swarm.vector.stored import StoredVector

_SAY_EVERY_S = 15.0


async def resume(run: Run, store: Store, say: Callable[[str], None], *, until: int = wire.MAX_ROUND) -> Head | None:
    """The latest head this store can prove, up to round `until`, or None if it holds none.

    Raises:
        StateError: the disk refuses the chunk store.
    """
    for round_number in (number for number in store.snapshots() if number <= until):
        head = await _head_at(run, store, round_number)
        if head is None:
            say(f"the snapshot of round {round_number} is damaged: it is kept aside, and an older one is used")
            store.set_aside_snapshot(round_number)
            continue
        return await _replay(run, store, head, say, until)
    return None


def read_state_zero(path: Path) -> FileVector | None:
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


def leaves_of_zero(run: Run, base_N: Readable) -> tuple[bytes, ...] | None:
    """The Merkle leaves of state 0, or None if this is not the base in the charter. Nothing is copied."""
    if not _fits(run, base_N):
        return None
    leaves = state_leaves(run.fragments.whole, base_N, outer_zeros(run))
    return leaves if root_of_state(leaves).hex() == run.charter.model.state_digest else None


def outer_zeros(run: Run, chunks: ChunkStores | None = None) -> tuple[StoredVector, ...]:
    """The outer optimiser's vectors of state 0. They take no room."""
    grid = run.fragments.whole
    store = (chunks or ChunkStores()).of_vector(grid, 1)
    return tuple(StoredVector.zeros(grid, store) for _ in range(run.rule.vectors))


async def digest_of_snapshot(run: Run, vectors: Sequence[Readable]) -> bytes | None:
    """The state digest of a snapshot's vectors; None if they are not those of this run, or cannot be read."""
    with suppress(StateError):
        if _is_whole(run, vectors):
            return root_of_state(await leaves_by_turns(run.fragments.whole, vectors))
    return None


def _is_whole(run: Run, vectors: Sequence[Readable]) -> bool:
    return len(vectors) == 1 + run.rule.vectors and all(_fits(run, vector_N) for vector_N in vectors)


def _fits(run: Run, vector_N: Readable) -> bool:
    return vector_N.size == run.fragments.whole.elements and (vector_N[:0].dtype, vector_N[:0].ndim) == (np.float32, 1)


async def _head_at(run: Run, store: Store, round_number: int) -> Head | None:
    found, grid = await store.fetch_snapshot(round_number), run.fragments.whole
    if found is None or not _is_whole(run, found):
        return None
    mark = kept_mark(run, store.load_record, round_number) if round_number else ChainPosition.genesis(run)
    if mark is None:
        return None
    try:
        vectors = await store.chunks.take_in(grid, found if round_number else found[:1])
    except StateError:
        if await digest_of_snapshot(run, found) is None:
            return None
        raise  # the chunk store has refused, and the snapshot is not to blame
    with Head.at(mark, vectors if round_number else (*vectors, *outer_zeros(run, store.chunks))) as head:
        leaves = await leaves_by_turns(grid, head.vectors)
        return Head.at(mark, head.pin().vectors, leaves) if root_of_state(leaves) == mark.state_digest else None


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
            say(f"the record of round {head.round + 1} is damaged: it is kept aside, and the swarm is asked for it")
            store.set_aside_record(head.round + 1)
            return head
        results = () if decided.value.keeps_base else archive.results(decided.value, decided.digest)
        if results is None:
            return head
        after = await replay_round(run, head, decided, results)
        if after is None:  # the wrong step has written over the head
            return await resume(run, store, say, until=head.round)
        head = after
    return head
