"""Restores a head from a state folder: the newest snapshot that fits its record, then the rounds after it.

Damaged files are reported and set aside under another name. The swarm has their content.
"""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
from safetensors import SafetensorError
from safetensors.numpy import load_file

from swarm.clock import monotonic_s
from swarm.errors import ProtocolError, StateError
from swarm.net import wire
from swarm.state.archive import Archive
from swarm.state.chain import kept_mark
from swarm.state.head import Head, foresee, take_step, unchanged
from swarm.state.run import Run
from swarm.state.store import Store
from swarm.state.vectors import StateVectors
from swarm.vector.digest import leaves_by_turns, root_of_state, state_leaves

_SAY_EVERY_S = 15.0


async def resume(run: Run, store: Store, say: Callable[[str], None], *, until: int = wire.MAX_ROUND) -> Head | None:
    """The latest head this store can prove, up to round `until`, or None if it holds none."""
    for round_number in (number for number in store.snapshots() if number <= until):
        head = await _head_at(run, store, round_number)
        if head is None:
            say(f"the snapshot of round {round_number} is damaged: it is kept aside, and an older one is used")
            store.set_aside_snapshot(round_number)
            continue
        return await _replay(run, store, head, say, until)
    return None


def read_state_zero(path: Path) -> np.ndarray | None:
    """The base of state 0 from its safetensors file, float32 [N]; None if there is no such file.

    Raises:
        StateError: the file is no state 0 file.
    """
    try:
        return load_file(path)["base"]
    except FileNotFoundError:
        return None
    except (SafetensorError, KeyError, OSError) as error:
        raise StateError(f"{path} is not a state 0 file: {error}") from None


def state_zero(run: Run, base_N: np.ndarray) -> Head | None:
    """State 0 from its base, or None if it is not the one in the charter."""
    outer_VN = tuple(np.zeros(base_N.shape, np.float32) for _ in range(run.rule.vectors))
    if base_N.shape != (run.grid.elements,) or base_N.dtype != np.float32:
        return None
    leaves = state_leaves(run.grid, base_N, outer_VN)
    if root_of_state(leaves).hex() != run.charter.model.state_digest:
        return None
    return replace(Head.genesis(run, base_N), leaves=leaves)


async def _head_at(run: Run, store: Store, round_number: int) -> Head | None:
    vectors = await store.fetch_snapshot(round_number)
    if vectors is None or len(vectors) != 1 + run.rule.vectors:
        return None
    if any(vector.size != run.grid.elements for vector in vectors):
        return None
    vectors = tuple(vector[:] for vector in vectors)
    if round_number == 0:
        zero = Head.genesis(run, vectors[0])
        leaves = await leaves_by_turns(run.grid, (zero.base_N, *zero.outer_VN))
        return replace(zero, leaves=leaves) if root_of_state(leaves) == zero.state_digest else None
    mark = kept_mark(run, store.load_record, round_number)
    leaves = await leaves_by_turns(run.grid, vectors)
    if mark is None or mark.state_digest != root_of_state(leaves):
        return None
    return Head(
        round_number, mark.digest, mark.electorate, StateVectors(*vectors), mark.state_digest, mark.rules, leaves
    )


async def _replay(run: Run, store: Store, head: Head, say: Callable[[str], None], until: int) -> Head:
    """Applies the rounds after the snapshot, as far as their records and results are kept."""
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
        if decided.value.keeps_base:
            head, _ = await take_step(run, head, unchanged(head), decided)
            continue
        results = archive.results(decided.value, decided.digest)
        if results is None:
            return head
        successor = await foresee(run, head, results, decided.effective_peers)
        if successor.state_digest != decided.value.state_digest:
            return head
        head, _ = await take_step(run, head, successor, decided, head.vectors.hand_on(is_base_read=False))
    return head
