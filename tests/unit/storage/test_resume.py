"""Tests of `resume`, which rebuilds the head from a state folder's newest intact snapshot and later records.

The head is the state after the last committed round. Rounds after the snapshot are replayed from their results, the
averaged chunks. Files are named after their rounds.
"""

import asyncio
from collections.abc import Collection
from pathlib import Path

import numpy as np
import pytest

from swarm.chain.records import Record
from swarm.chain.run import Run
from swarm.net import wire
from swarm.storage.head import Head
from swarm.storage.memory_store import MemoryStore
from swarm.storage.resume import initial_state_leaves, resume
from swarm.storage.store import DiskStore, Store
from swarm.vector.digest import merkle_root
from tests.simulation import initial_weights
from tests.unit.chain.samples import ELEMENTS, make_chain, save_round, small_charter
from tests.unit.sync.source_peers import assert_same_head

RUN = Run(small_charter())
ROUND_1, ROUND_2, ROUND_3 = make_chain(RUN, rounds=3)


def save_three_rounds(store: Store, snapshots: Collection[int] = (0, 2, 3)) -> Store:
    """Save all records and results, and snapshots of some rounds, of which a store keeps the last two."""

    async def main() -> None:
        if 0 in snapshots:
            await store.save_snapshot(0, ROUND_1.before.vectors)
        for sample in (ROUND_1, ROUND_2, ROUND_3):
            await save_round(store, sample, snapshot=sample.value.round in snapshots)

    asyncio.run(main())
    return store


def resume_with_warnings(store: Store, run: Run = RUN) -> tuple[Head | None, list[str]]:
    warnings: list[str] = []
    return asyncio.run(resume(run, store, warnings.append)), warnings


def assert_resumes_at(store: Store, expected: Head) -> None:
    head, _ = resume_with_warnings(store)
    assert_same_head(head, expected)


def flip_bit(path: Path, offset: int = -5, mask: int = 1) -> None:
    data = bytearray(path.read_bytes())
    data[offset] ^= mask
    path.write_bytes(data)


def test_empty_store_resumes_nothing() -> None:
    head, warnings = resume_with_warnings(MemoryStore())

    assert head is None
    assert warnings == []


def test_the_newest_snapshot_is_the_head() -> None:
    head, warnings = resume_with_warnings(save_three_rounds(MemoryStore()))

    assert_same_head(head, ROUND_3.after)
    assert warnings == []


def test_rounds_after_the_snapshot_are_replayed_from_their_results() -> None:
    store = save_three_rounds(MemoryStore(), snapshots=[0])

    assert_resumes_at(store, ROUND_3.after)


def test_a_damaged_snapshot_is_kept_aside_and_an_older_one_replayed(tmp_path: Path) -> None:
    store = save_three_rounds(DiskStore(tmp_path))
    snapshot = tmp_path / "snapshots" / "000000003"
    flip_bit(snapshot)
    damaged_content = snapshot.read_bytes()

    head, warnings = resume_with_warnings(store)

    assert_same_head(head, ROUND_3.after)
    assert len(warnings) == 1
    assert "round 3" in warnings[0]
    assert snapshot.with_name("000000003.damaged").read_bytes() == damaged_content
    assert not snapshot.exists()


@pytest.mark.parametrize("length", [0, 7, 300])
def test_a_truncated_snapshot_falls_back_too(tmp_path: Path, length: int) -> None:
    store = save_three_rounds(DiskStore(tmp_path))
    snapshot = tmp_path / "snapshots" / "000000003"

    snapshot.write_bytes(snapshot.read_bytes()[:length])

    assert_resumes_at(store, ROUND_3.after)


def test_nothing_is_resumed_if_both_snapshots_are_damaged(tmp_path: Path) -> None:
    store = save_three_rounds(DiskStore(tmp_path))
    for snapshot in (tmp_path / "snapshots").iterdir():
        flip_bit(snapshot)

    head, warnings = resume_with_warnings(store)

    assert head is None
    assert len(warnings) == 2


def test_snapshot_without_its_record_is_not_used(tmp_path: Path) -> None:
    store = save_three_rounds(DiskStore(tmp_path))

    (tmp_path / "records" / "000000003").unlink()

    assert_resumes_at(store, ROUND_2.after)


def test_a_damaged_record_ends_the_replay_before_it(tmp_path: Path) -> None:
    store = save_three_rounds(DiskStore(tmp_path), snapshots=[0, 1])

    flip_bit(tmp_path / "records" / "000000003")

    assert_resumes_at(store, ROUND_2.after)
    assert (tmp_path / "records" / "000000003.damaged").exists()


def test_truncated_results_end_the_replay_before_them(tmp_path: Path) -> None:
    store = save_three_rounds(DiskStore(tmp_path), snapshots=[0, 1])
    (results,) = (tmp_path / "results").glob("000000003-*")

    results.write_bytes(results.read_bytes()[:-1])

    assert_resumes_at(store, ROUND_2.after)


@pytest.mark.parametrize("offset", [3, -1], ids=["in a scale", "in a quantised value"])
def test_damaged_results_end_the_replay_before_them(tmp_path: Path, offset: int) -> None:
    store = save_three_rounds(DiskStore(tmp_path), snapshots=[0, 1])
    (results,) = (tmp_path / "results").glob("000000003-*")

    flip_bit(results, offset, mask=0x80)

    assert_resumes_at(store, ROUND_2.after)


def test_a_record_of_too_few_votes_is_not_followed() -> None:
    store = save_three_rounds(MemoryStore(), snapshots=[0])
    record = wire.decode(ROUND_2.record, Record)

    asyncio.run(store.save_record(2, wire.encode(Record(record.value, votes=record.votes[:1]))))

    assert_resumes_at(store, ROUND_1.after)


def test_the_state_of_another_charter_is_not_taken() -> None:
    store = save_three_rounds(MemoryStore(), snapshots=[2, 3])
    other_run = Run(small_charter(genesis=2))

    head, warnings = resume_with_warnings(store, other_run)

    assert head is None
    assert len(warnings) == 2  # one for each snapshot


def test_only_the_charters_initial_weights_are_accepted() -> None:
    base_N = initial_weights(ELEMENTS)
    barely_changed_N = base_N.copy()
    barely_changed_N[5] = np.nextafter(base_N[5], np.float32(np.inf))

    chunk_hashes = initial_state_leaves(RUN, base_N)

    assert chunk_hashes is not None
    assert merkle_root(chunk_hashes).hex() == RUN.charter.model.state_digest
    for wrong in (barely_changed_N, base_N[:-1], base_N.astype(np.float64), base_N.reshape(1, -1)):
        assert initial_state_leaves(RUN, wrong) is None
