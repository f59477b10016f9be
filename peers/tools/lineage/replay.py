"""Recomputes the Shared Base from the files in a state folder, bit for bit, without changing the folder.

Replaying a round means applying its committed means to the state before it. That outer step must lead to the state
digest that the quorum signed. A replay starts from the initial weights or from a checkpoint with the signed digest.
Where a round's means are missing, it skips ahead to the next checkpoint.

A checkpoint is read from its own file until a round is replayed on it. Then it is copied into memory, or into anonymous
temporary files if it is large.

N is the number of elements in the Shared Base.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from peers.machine.scratch import folder_on_disk
from peers.terminal.figures import format_size
from swarm.chain.position import ChainPosition
from swarm.chain.run import Run
from swarm.errors import LineageError, StateError
from swarm.node.lifecycle import cgroup
from swarm.storage.chunk_stores import ChunkStores
from swarm.storage.head import Head, replay_round
from swarm.storage.placement import Placement
from swarm.storage.resume import initial_outer_state, initial_state_leaves, read_initial_weights
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import Archive
from swarm.sync.folder import VerifiedRound, end_of
from swarm.vector.digest import merkle_root, state_leaves
from swarm.vector.grid import Readable

_IN_MEMORY_BYTES = 2**29
"""A larger state is replayed in files, whose pages the kernel keeps in memory for as long as it can."""


@dataclass
class Replayed:
    """The result of a replay."""

    rounds: int = 0
    """The number of rounds whose outer step was repeated and led to the signed state."""
    base_N: Readable | None = None
    """The base after the last round; None if no file leads to it."""
    leaves: tuple[bytes, ...] = ()
    """The Merkle leaves of the state with that base."""


@dataclass(frozen=True)
class _Checkpoint:
    """A verified state that is still read from its file."""

    vectors: Sequence[Readable]
    """The base, followed by the outer optimizer's vectors."""
    leaves: tuple[bytes, ...]
    """The leaves of the state's Merkle tree."""


def replay(
    run: Run, state: Path, verified_rounds: Iterable[VerifiedRound], initial_weights: Path | None = None
) -> Replayed:
    """Replay verified rounds in order, as far as the folder's files allow.

    Args:
        initial_weights: the file with the run's initial weights, for a folder that does not have them.

    Raises:
        LineageError: a checkpoint is not the state that its record names, or means lead to another state.
        StateError: `initial_weights` is another kind of file, or there is no space for the state.
    """
    store = DiskStore(state, read_only=True)
    if initial_weights is None:
        start = _load_checkpoint(run, store, ChainPosition.genesis(run))
    else:
        start = _load_initial_weights(run, initial_weights)
    return asyncio.run(_replay(run, store, verified_rounds, start, lambda text: None))


def restore(
    run: Run, state: Path, verified_rounds: Sequence[VerifiedRound], report: Callable[[str], None]
) -> Replayed | None:
    """Like `replay`, but begin at the nearest checkpoint. Return None if there is none.

    The rounds must begin with round 1. Raises as `replay`.
    """
    store = DiskStore(state, read_only=True)
    start_round = max((number for number in store.snapshots() if number <= len(verified_rounds)), default=0)
    start = _load_checkpoint(run, store, end_of(run, verified_rounds[:start_round]))
    if start is None:
        return None
    return asyncio.run(_replay(run, store, verified_rounds[start_round:], start, report))


async def _replay(
    run: Run,
    store: DiskStore,
    verified_rounds: Iterable[VerifiedRound],
    current: Head | _Checkpoint | None,
    report: Callable[[str], None],
) -> Replayed:
    """Advance `current` through the rounds. It is None wherever the files do not lead to a round's state."""
    result = Replayed()
    checkpoint_rounds = frozenset(store.snapshots())
    for verified in verified_rounds:
        if current is not None:
            report(f"replaying the rounds since the last checkpoint: round {verified.after.round}")
            current = await _outer_step(run, store, current, verified)
            if current is not None:
                result.rounds += 1
        if verified.after.round in checkpoint_rounds:
            # A checkpoint has the same bits as a replayed state, and switching to it frees the chunk store.
            current = _load_checkpoint(run, store, verified.after) or current
    if current is not None:
        result.base_N = current.vectors[0]
        result.leaves = current.leaves
    return result


async def _outer_step(
    run: Run, store: DiskStore, before: Head | _Checkpoint, verified: VerifiedRound
) -> Head | _Checkpoint | None:
    """Return the state after one round, or None if the round's means are not in the folder."""
    decided = verified.decided
    position = verified.after
    if decided.value.keeps_base:  # the round was empty or rejected, so it has no outer step
        if isinstance(before, _Checkpoint):
            return before
        return Head.at(position, before.vectors, before.leaves)

    means = await Archive(run, store).results(decided.value, decided.digest)
    if means is None:
        return None
    if isinstance(before, _Checkpoint):
        vectors = await _choose_chunk_stores(run, store.folder).copy_state(run.grid, before.vectors)
        before = Head.at(verified.before, vectors, before.leaves)
    after = await replay_round(run, before, decided, means)
    if after is None:
        raise LineageError(f"the means of round {position.round} do not lead to the state that its quorum signed")
    return replace(after, voter_set=position.voter_set, rules=position.rules)


def _choose_chunk_stores(run: Run, state: Path) -> ChunkStores:
    """Choose memory or temporary files for the replayed state. Raises StateError if neither has enough space."""
    size_bytes = run.state_bytes
    if size_bytes <= _IN_MEMORY_BYTES:
        return ChunkStores()
    folder = folder_on_disk(size_bytes, state)
    if folder is not None:
        return ChunkStores(Placement(state="files"), folder)
    with suppress(OSError):  # the system does not report its free memory
        if size_bytes > cgroup.memory().free_bytes():
            raise StateError(
                f"replaying the rounds since the checkpoint needs {format_size(size_bytes)} of memory or disk space: "
                "set TMPDIR to a folder on a disk with that much free space"
            )
    return ChunkStores()


def _load_initial_weights(run: Run, path: Path) -> _Checkpoint:
    """Return the state of round 0, after checking the file against the charter. Raises LineageError."""
    base_N = read_initial_weights(path)
    leaves = None if base_N is None else initial_state_leaves(run, base_N)
    if base_N is None or leaves is None:
        raise LineageError(f"{path} does not have the initial weights that the charter names")
    return _Checkpoint((base_N, *initial_outer_state(run)), leaves)


def _load_checkpoint(run: Run, store: DiskStore, position: ChainPosition) -> _Checkpoint | None:
    """Return the checkpoint of a round if there is one, after checking its digest. Raises LineageError."""
    vectors = store.load_snapshot(position.round)
    if vectors is None and position.round not in store.snapshots():
        return None  # a running peer may just have replaced it with a newer one

    name = f"the checkpoint of round {position.round} in {store.folder}"
    if vectors is None or not _has_state_shape(run, vectors):
        raise LineageError(f"{name} cannot be read")
    leaves = state_leaves(run.grid, vectors[0], vectors[1:])
    if merkle_root(leaves) != position.state_digest:
        raise LineageError(f"{name} is not the state its quorum signed")
    return _Checkpoint(vectors, leaves)


def _has_state_shape(run: Run, vectors: Sequence[Readable]) -> bool:
    return len(vectors) == 1 + run.outer_optimizer.vectors and all(
        vector.size == run.grid.elements for vector in vectors
    )
