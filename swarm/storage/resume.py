"""Restores a head from a state folder, by loading a snapshot and replaying the rounds after it.

A *head* is the state after a committed round, a *snapshot* is a checkpoint of it on disk, and a round's *results* are
its averaged chunks. A node calls `resume` when it starts, and `restorer.py` uses it to go back to an earlier state in a
rollback. Every snapshot and every replayed round is checked against the state digest in its record. Damaged files are
reported and set aside under another name, because the swarm still has their content.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from swarm.chain.position import stored_digest, stored_position
from swarm.chain.records import value_in
from swarm.chain.run import Run
from swarm.clock import monotonic_s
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

_PROGRESS_EVERY_S = 15.0


async def resume(run: Run, store: Store, report: Callable[[str], None], *, until: int = wire.MAX_ROUND) -> Head | None:
    """Return the latest head up to round `until` that a store can prove, or None if it has no usable snapshot.

    `report` is called with a sentence for the user about each damaged file, and about the progress of a long replay.

    Raises:
        StateError: The disk refuses the chunk store.
    """
    candidates = [number for number in store.snapshots() if number <= until]
    for round_number in candidates:
        # Without a limit, the caller may take part in the next rounds, which need some of the earlier records too.
        if until == wire.MAX_ROUND:
            damaged_round = _find_damaged_ranges(run, store, round_number)
            if damaged_round is not None:
                _set_aside_record(store, damaged_round, report)
                continue

        head = await _verified_head(run, store, round_number, await store.fetch_snapshot(round_number))
        if head is not None:
            return await _replay(run, store, head, report, until)
        report(f"the snapshot of round {round_number} is damaged: it is kept aside, and an older one is used")
        store.set_aside_snapshot(round_number)
    return None


async def resume_from_memory(run: Run, store: Store, round_number: int, vectors: Sequence[Readable]) -> Head | None:
    """Return the head of a checkpoint that is not on the disk, or None if it does not match the stored records."""
    if _find_damaged_ranges(run, store, round_number) is not None:
        return None
    head = await _verified_head(run, store, round_number, vectors)
    if head is not None:
        store.deferred.unsaved_round = round_number
    return head


def read_initial_weights(path: Path) -> FileVector | None:
    """Open the initial weights in their safetensors file, or return None if there is no such file.

    Raises:
        StateError: The file does not hold initial weights.
    """
    try:
        return open_vectors(path, only="base")["base"]
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, OSError) as error:
        raise StateError(f"{path} is not a file of initial weights: {error}") from None


def initial_state_leaves(run: Run, base_N: Readable) -> tuple[bytes, ...] | None:
    """Return the Merkle leaves of the initial state with these weights, or None if they are not the charter's."""
    if not _has_model_shape(run, base_N) or dtype_of(base_N) != FLOAT32:
        return None
    leaves = state_leaves(run.fragments.whole, base_N, initial_outer_state(run))
    return leaves if merkle_root(leaves).hex() == run.charter.model.state_digest else None


def initial_outer_state(run: Run, chunks: ChunkStores | None = None) -> tuple[StoredVector, ...]:
    """Return the outer optimizer's vectors before the first round. They are zeros, which take no space."""
    if chunks is None:
        chunks = ChunkStores()
    grid = run.fragments.whole
    store = chunks.of_vector(grid, 1, run.outer_optimizer.state_dtype)
    return tuple(StoredVector.zeros(grid, store, dtype) for dtype in run.outer_optimizer.dtypes[1:])


async def digest_of_snapshot(run: Run, vectors: Sequence[Readable]) -> bytes | None:
    """Return the state digest of a snapshot's vectors, or None if they do not fit this run or cannot be read."""
    with suppress(StateError):
        if _has_state_shape(run, vectors):
            leaves = await state_leaves_async(run.fragments.whole, vectors)
            return await merkle_root_async(leaves)
    return None


def _has_state_shape(run: Run, vectors: Sequence[Readable]) -> bool:
    dtypes = tuple(map(dtype_of, vectors))
    return dtypes == run.outer_optimizer.dtypes and all(_has_model_shape(run, vector_N) for vector_N in vectors)


def _has_model_shape(run: Run, vector_N: Readable) -> bool:
    return vector_N.size == run.fragments.whole.elements and vector_N[:0].ndim == 1


def _find_damaged_ranges(run: Run, store: Store, snapshot_round: int) -> int | None:
    """Return an earlier round whose record is damaged or missing, although the next secure sums need it, or None."""
    if run.secure is None:
        return None

    # Each fragment's next secure sum takes the ranges to which it clips updates from that fragment's last record.
    first_needed = max(1, snapshot_round - run.fragments.count + 1)
    with suppress(ProtocolError):  # if the snapshot's own record is damaged, `_verified_head` refuses it
        for number in reversed(range(first_needed, snapshot_round)):
            digest = stored_digest(store.load_record, number)
            next_value = value_in(store.load_record(number + 1) or b"")
            if digest != next_value.previous:
                return number
    return None


def _set_aside_record(store: Store, round_number: int, report: Callable[[str], None]) -> None:
    report(f"the record of round {round_number} is damaged: it is kept aside, and the swarm is asked for it")
    store.set_aside_record(round_number)


async def _verified_head(
    run: Run, store: Store, round_number: int, file_vectors: Sequence[Readable] | None
) -> Head | None:
    """Copy a snapshot into the chunk stores, and return it as a head, or None if it does not match its record."""
    grid = run.fragments.whole
    if file_vectors is None or not _has_state_shape(run, file_vectors):
        return None
    position = stored_position(run, store.load_record, round_number)
    if position is None:
        return None

    is_initial = round_number == 0  # then the outer optimizer's vectors are zeros, which need not be read
    try:
        vectors = await store.chunks.copy_state(grid, file_vectors[:1] if is_initial else file_vectors)
    except StateError:
        if await digest_of_snapshot(run, file_vectors) is None:
            return None
        raise  # the snapshot is readable, so it was the chunk store that failed
    if is_initial:
        vectors = (*vectors, *initial_outer_state(run, store.chunks))

    # The block releases the copy on every path. A verified head gets new pins.
    with Head.at(position, vectors) as unverified:
        leaves = await state_leaves_async(grid, unverified.vectors)
        if await merkle_root_async(leaves) != position.state_digest:
            return None
        return Head.at(position, unverified.pin().vectors, leaves)


async def _replay(run: Run, store: Store, head: Head, report: Callable[[str], None], until: int) -> Head | None:
    """Apply the rounds after a snapshot, as far as their records and results are saved. This consumes `head`."""
    archive = Archive(run, store)
    last_report_s = monotonic_s()
    while head.round < until:
        record = store.load_record(head.round + 1)
        if record is None:
            break
        if monotonic_s() - last_report_s >= _PROGRESS_EVERY_S:
            last_report_s = monotonic_s()
            report(f"replaying the rounds since the last checkpoint: round {head.round + 1}")

        try:
            decided = head.position.verify(run, record)
        except ProtocolError:
            _set_aside_record(store, head.round + 1, report)
            break
        results = () if decided.value.keeps_base else await archive.results(decided.value, decided.digest)
        if results is None:
            break

        next_head = await replay_round(run, head, decided, results)
        if next_head is None:
            # The wrong step has overwritten the head, so start again from the snapshot, and stop before this round.
            return await resume(run, store, report, until=head.round)
        head = next_head
    return head
