"""Makes the Shared Base again from the files in a state folder, bit for bit, and counts the replayed rounds.

The replay of a round needs the state before the round and all of the round's committed means. The outer step must then
lead to the state digest that the quorum signed. The state before is state 0, the result of the last replay, or a
checkpoint with the record's digest. After missing means, the replay goes on at the next checkpoint. Reads only.
"""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from peers.lineage.history import Step
from swarm.errors import LineageError
from swarm.state.archive import Archive
from swarm.state.chain import Mark
from swarm.state.head import Head, replay_round
from swarm.state.resume import read_state_zero, state_zero
from swarm.state.run import Run
from swarm.state.store import DiskStore
from swarm.vector.digest import state_digest
from swarm.vector.stored import StoredVector


@dataclass
class Replayed:
    """The result of a replay."""

    rounds: int = 0
    """Rounds whose outer step was made again and led to the signed state."""
    base_N: np.ndarray | None = None
    """The base of the last round, float32 [N]; None if no file leads to it."""


def replay(run: Run, state: Path, steps: Iterable[Step], zero: Path | None = None) -> Replayed:
    """Replays verified rounds, in order. `zero` is the charter's state 0 file, for a folder that does not have it.

    Raises:
        LineageError: a checkpoint is not the state that its record names, or means lead to another state.
        StateError: `zero` is no file of a state 0.
    """
    first = None if zero is None else _state_zero(run, zero)
    return asyncio.run(_replay(run, state, steps, first))


def restore(run: Run, state: Path, steps: Sequence[Step]) -> np.ndarray | None:
    """The base after these rounds from the nearest checkpoint, float32 [N]; None if no file leads to it.

    `steps` begin with round 1. Raises LineageError as `replay`.
    """
    store = DiskStore(state, read_only=True)
    nearest = next((number for number in store.snapshots() if number <= len(steps)), 0)
    head = _checkpoint(run, store, steps[nearest - 1].after if nearest else Mark.genesis(run))
    return None if head is None else asyncio.run(_replay(run, state, steps[nearest:], head)).base_N


def _state_zero(run: Run, path: Path) -> Head:
    base_N = read_state_zero(path)
    head = None if base_N is None else state_zero(run, base_N)
    if head is None:
        raise LineageError(f"{path} is not the state 0 that the charter names")
    return head


async def _replay(run: Run, state: Path, steps: Iterable[Step], head: Head | None) -> Replayed:
    store = DiskStore(state, read_only=True)
    archive, found, rounds = Archive(run, store), Replayed(), frozenset(store.snapshots())
    if head is None and 0 in rounds:
        head = _checkpoint(run, store, Mark.genesis(run))
    for step in steps:
        number = step.after.round
        after = None if head is None else await _outer_step(run, archive, head, step)
        if after is not None:
            found.rounds += 1
        if number in rounds:
            checkpoint = _checkpoint(run, store, step.after)
            after = after or checkpoint
        head = after
    found.base_N = None if head is None else head.base_N[:]
    return found


async def _outer_step(run: Run, archive: Archive, head: Head, step: Step) -> Head | None:
    decided, after = step.decided, step.after
    if decided.value.keeps_base:
        return replace(
            head, round=after.round, record_digest=after.digest, electorate=after.electorate, rules=after.rules
        )
    results = archive.results(decided.value, decided.digest)
    if results is None:
        return None
    made = await replay_round(run, head, decided, results)
    if made is None:
        raise LineageError(f"the means of round {after.round} do not lead to the state that its quorum signed")
    return replace(made, electorate=after.electorate, rules=after.rules)


def _checkpoint(run: Run, store: DiskStore, mark: Mark) -> Head | None:
    vectors = store.load_snapshot(mark.round)
    if vectors is None and mark.round not in store.snapshots():
        return None  # the folder's peer has just replaced the checkpoint with a newer one
    is_whole = vectors is not None and len(vectors) == 1 + run.rule.vectors
    if vectors is None or not is_whole or any(each.size != run.grid.elements for each in vectors):
        raise LineageError(f"the checkpoint of round {mark.round} in {store.folder} cannot be read")
    base_N, *outer_VN = (each[:] for each in vectors)
    if state_digest(run.grid, base_N, outer_VN) != mark.state_digest:
        raise LineageError(f"the checkpoint of round {mark.round} in {store.folder} is not the state its quorum signed")
    return Head.at(mark, tuple(StoredVector.of(run.grid, each) for each in (base_N, *outer_VN)))
