"""Makes the Shared Base again from the files in a state folder, bit for bit, and counts the replayed rounds.

The replay of a round needs the state before the round and all of the round's committed means. The outer step must then
lead to the state digest that the quorum signed. The state before is state 0, the result of the last replay, or a
checkpoint with the record's digest. After missing means, the replay goes on at the next checkpoint. Reads only.

A checkpoint stays in its file until a round is replayed on it. Then a large state goes into nameless temporary files.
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
from swarm.storage.resume import leaves_of_zero, outer_zeros, read_state_zero
from swarm.storage.store import DiskStore
from swarm.storage.stored_chain import Archive
from swarm.sync.folder import VerifiedRound, end_of
from swarm.vector.digest import merkle_root, state_leaves
from swarm.vector.grid import Readable

_IN_MEMORY_BYTES = 2**29
"""A larger state is replayed in files. The kernel keeps their pages in memory for as long as there is room."""


@dataclass
class Replayed:
    """The result of a replay."""

    rounds: int = 0
    """Rounds whose outer step was made again and led to the signed state."""
    base_N: Readable | None = None
    """The base of the last round; None if no file leads to it."""


@dataclass(frozen=True)
class _Checkpoint:
    """A verified state that still lies in its file."""

    vectors: Sequence[Readable]
    leaves: tuple[bytes, ...]


def replay(run: Run, state: Path, steps: Iterable[VerifiedRound], zero: Path | None = None) -> Replayed:
    """Replays verified rounds, in order. `zero` is the charter's state 0 file, for a folder that does not have it.

    Raises:
        LineageError: a checkpoint is not the state that its record names, or means lead to another state.
        StateError: `zero` is no file of a state 0, or there is no room for the state.
    """
    store = DiskStore(state, read_only=True)
    if zero is None:
        first = _checkpoint(run, store, ChainPosition.genesis(run))
    elif (base_N := read_state_zero(zero)) is not None and (leaves := leaves_of_zero(run, base_N)) is not None:
        first = _Checkpoint((base_N, *outer_zeros(run)), leaves)
    else:
        raise LineageError(f"{zero} is not the state 0 that the charter names")
    return asyncio.run(_replay(run, store, steps, first, lambda text: None))


def restore(run: Run, state: Path, steps: Sequence[VerifiedRound], say: Callable[[str], None]) -> Readable | None:
    """The base after these rounds from the nearest checkpoint; None if no file leads to it.

    `steps` begin with round 1. Raises as `replay`.
    """
    store = DiskStore(state, read_only=True)
    nearest = next((number for number in store.snapshots() if number <= len(steps)), 0)
    first = _checkpoint(run, store, end_of(run, steps[:nearest]))
    return None if first is None else asyncio.run(_replay(run, store, steps[nearest:], first, say)).base_N


async def _replay(
    run: Run,
    store: DiskStore,
    steps: Iterable[VerifiedRound],
    held: Head | _Checkpoint | None,
    say: Callable[[str], None],
) -> Replayed:
    found, rounds = Replayed(), frozenset(store.snapshots())
    for step in steps:
        if held is not None:
            say(f"replaying the rounds since the last checkpoint: round {step.after.round}")
            held = await _outer_step(run, store, held, step)
            found.rounds += held is not None
        if step.after.round in rounds:
            held = _checkpoint(run, store, step.after) or held  # the same bits, and the chunk store is free again
    found.base_N = None if held is None else held.vectors[0]
    return found


async def _outer_step(
    run: Run, store: DiskStore, held: Head | _Checkpoint, step: VerifiedRound
) -> Head | _Checkpoint | None:
    decided, after = step.decided, step.after
    if decided.value.keeps_base:
        return held if isinstance(held, _Checkpoint) else Head.at(after, held.vectors, held.leaves)
    results = await Archive(run, store).results(decided.value, decided.digest)
    if results is None:
        return None
    if isinstance(held, _Checkpoint):
        held = Head.at(step.before, await _chunk_stores(run, store.folder).take_in(run.grid, held.vectors), held.leaves)
    made = await replay_round(run, held, decided, results)
    if made is None:
        raise LineageError(f"the means of round {after.round} do not lead to the state that its quorum signed")
    return replace(made, voter_set=after.voter_set, rules=after.rules)


def _chunk_stores(run: Run, state: Path) -> ChunkStores:
    """Raises StateError if neither a disk nor the memory has room for the run's state."""
    size_bytes = run.state_bytes
    if size_bytes <= _IN_MEMORY_BYTES:
        return ChunkStores()
    if (folder := folder_on_disk(size_bytes, state)) is not None:
        return ChunkStores(Placement(state="files"), folder)
    with suppress(OSError):  # a system that does not tell
        if size_bytes > cgroup.memory().free_bytes():
            raise StateError(
                f"replaying the rounds since the checkpoint needs {format_size(size_bytes)} of memory or disk space: "
                "set TMPDIR to a folder on a disk with that much room"
            )
    return ChunkStores()


def _checkpoint(run: Run, store: DiskStore, mark: ChainPosition) -> _Checkpoint | None:
    vectors = store.load_snapshot(mark.round)
    if vectors is None and mark.round not in store.snapshots():
        return None  # also if the folder's peer has just replaced the checkpoint with a newer one
    is_whole = vectors is not None and len(vectors) == 1 + run.rule.vectors
    if vectors is None or not is_whole or any(each.size != run.grid.elements for each in vectors):
        raise LineageError(f"the checkpoint of round {mark.round} in {store.folder} cannot be read")
    leaves = state_leaves(run.grid, vectors[0], vectors[1:])
    if merkle_root(leaves) != mark.state_digest:
        raise LineageError(f"the checkpoint of round {mark.round} in {store.folder} is not the state its quorum signed")
    return _Checkpoint(vectors, leaves)
