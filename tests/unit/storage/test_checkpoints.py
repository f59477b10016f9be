"""Tests of `Checkpoints`: they are written in the background, and no crash loses a committed round.

A checkpoint is a snapshot of a head, the state after a committed round. `queue_head` asks for one. After each round,
`keep` saves the peer's residual, which is what rounds have not yet taken of its updates.
"""

import asyncio
import itertools
import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest

from swarm import events
from swarm.chain.run import KEPT_ROUNDS
from swarm.errors import StateError
from swarm.identity.peer_id import PeerId
from swarm.storage.checkpoints import Checkpoints
from swarm.storage.head import Head
from swarm.storage.memory_store import MemoryStore
from swarm.storage.resume import resume
from swarm.storage.store import KEPT_SNAPSHOTS, DiskStore, Store
from tests.long import LONG
from tests.needs import NEEDS_USER_NAMESPACES
from tests.paths import ROOT
from tests.simulation import peer_identity
from tests.unit.chain.samples import ELEMENTS, save_round
from tests.unit.storage.checkpointing import (
    CHAIN,
    HEADS,
    PARTICIPANT,
    RESIDUAL_N,
    RUN,
    make_residual,
    running_checkpoints,
    write_checkpoint,
)

NO_SPACE = "No space left on device"
LARGEST_RESIDUAL = np.abs(RESIDUAL_N).max()


class StalledStore(MemoryStore):
    """Blocks every snapshot until `may_write` is set, and lists the rounds of those that it has written."""

    def __init__(self) -> None:
        super().__init__()
        self.may_write = asyncio.Event()
        self.written_rounds: list[int] = []

    async def save_snapshot(self, round_number: int, vectors: object) -> None:
        await self.may_write.wait()
        self.written_rounds.append(round_number)
        await super().save_snapshot(round_number, vectors)  # type: ignore[arg-type]


class FillableStore(MemoryStore):
    is_full = False

    async def save_snapshot(self, round_number: int, vectors: object) -> None:
        if self.is_full:
            raise StateError(f"cannot write snapshots: {NO_SPACE}")
        await super().save_snapshot(round_number, vectors)  # type: ignore[arg-type]


async def let_writer_run() -> None:
    await asyncio.sleep(0)
    await asyncio.sleep(0)


@dataclass
class Restored:
    residual_N: np.ndarray
    warnings: list[str]


async def restore_residual(store: Store, head: Head, peer: PeerId = PARTICIPANT) -> Restored:
    """Load the residual as a peer does that restarts at `head`."""
    reported: list[events.AnyEvent] = []
    saved = await Checkpoints(RUN, peer, store, reported.append).restore_residual(head)
    warnings = [event.text for event in reported if isinstance(event, events.Note)]
    return Restored(await saved.residual.values(0), warnings)


def test_saving_does_not_block_and_only_the_newest_pending_checkpoint_is_written() -> None:
    async def main() -> None:
        store = StalledStore()
        async with running_checkpoints(store) as (checkpoints, reported):
            for round_number in (1, 2, 3):
                checkpoints.queue_head(HEADS[round_number])
                await let_writer_run()
            assert store.written_rounds == []

            store.may_write.set()
            await checkpoints.finish()

        # Round 3 replaced round 2 while round 1 was being written.
        assert store.written_rounds == [1, 3]
        assert [event.round for event in reported if isinstance(event, events.CheckpointSaved)] == [1, 3]

    asyncio.run(main())


def test_a_checkpoint_holds_on_to_its_head_for_two_rounds_at_most() -> None:
    """A head that is kept for the writer takes memory, so the second round after it waits for the disk."""

    async def main() -> None:
        store = StalledStore()
        async with running_checkpoints(store) as (checkpoints, _):
            with HEADS[1].pin() as head:
                checkpoints.queue_head(head)
            await asyncio.sleep(0)

            await checkpoints.queue_head_if_due(HEADS[2])
            round_3 = asyncio.create_task(checkpoints.queue_head_if_due(HEADS[3]))
            await asyncio.wait([round_3], timeout=0.01)
            assert not round_3.done()

            store.may_write.set()
            await round_3

        assert store.load_snapshot(1)[0][:].tobytes() == HEADS[1].base_N[:].tobytes()

    asyncio.run(main())


def test_a_residual_does_not_wait_for_a_checkpoint_that_is_being_written() -> None:
    """Otherwise a peer that is killed during a long write would find an outdated residual."""

    async def main() -> None:
        store = StalledStore()
        async with running_checkpoints(store) as (checkpoints, _):
            for round_number in (1, 2):
                checkpoints.queue_head(HEADS[round_number])
                residual = await make_residual(round_number * RESIDUAL_N)
                await checkpoints.keep(HEADS[round_number], residual, carried_tokens=0)
                await let_writer_run()

            restored = await restore_residual(store, HEADS[2])

            assert store.written_rounds == []
            assert restored.warnings == []
            assert np.allclose(restored.residual_N, 2 * RESIDUAL_N, atol=0.02 * LARGEST_RESIDUAL)

    asyncio.run(main())


def test_rounds_wait_for_a_slow_disk_before_their_results_would_be_pruned() -> None:
    """A restart replays the rounds since the last checkpoint, whose results are kept for `KEPT_ROUNDS` rounds."""

    async def main() -> None:
        # The writer starts late, because a write in progress would hold up the rounds even sooner.
        store = StalledStore()
        store.may_write.set()
        checkpoints = Checkpoints(RUN, PARTICIPANT, store, sink=lambda _: None)
        checkpoints.queue_head(HEADS[1])

        async def finish_round(round_number: int) -> None:
            await checkpoints.keep(replace(HEADS[2], round=round_number), await make_residual(), carried_tokens=0)

        await asyncio.wait_for(finish_round(KEPT_ROUNDS - 1), timeout=1)
        last_safe_round = asyncio.create_task(finish_round(KEPT_ROUNDS))
        await asyncio.sleep(0.02)
        assert not last_safe_round.done()

        writer = asyncio.create_task(checkpoints.run())
        await last_safe_round
        await checkpoints.finish()
        assert store.written_rounds == [1, KEPT_ROUNDS]
        writer.cancel()
        await asyncio.gather(writer, return_exceptions=True)

    asyncio.run(main())


def test_failed_checkpoint_is_reported_and_the_next_one_is_tried() -> None:
    async def main() -> None:
        store = FillableStore()
        await store.save_snapshot(0, (HEADS[0].base_N,))

        async with running_checkpoints(store) as (checkpoints, reported):
            store.is_full = True
            checkpoints.queue_head(HEADS[1])
            await checkpoints.finish()
            store.is_full = False
            checkpoints.queue_head(HEADS[2])
            await checkpoints.finish()

        failure, success = reported
        assert failure == events.CheckpointFailed(round=1, reason=f"cannot write snapshots: {NO_SPACE}", newest=0)
        assert isinstance(success, events.CheckpointSaved)
        assert success.round == 2
        assert store.snapshots() == [2, 0]

    asyncio.run(main())


@pytest.mark.parametrize(("kept_snapshots", "kept_rounds"), [(1, [4]), (2, [4, 3]), (5, [4, 3, 2, 1])])
def test_configured_number_of_checkpoints_is_kept(tmp_path: Path, kept_snapshots: int, kept_rounds: list[int]) -> None:
    store = DiskStore(tmp_path, kept_snapshots=kept_snapshots)

    for head in HEADS[1:]:
        write_checkpoint(store, head)

    assert store.snapshots() == kept_rounds


def test_two_checkpoints_are_kept_by_default_as_the_manual_says() -> None:
    assert KEPT_SNAPSHOTS == 2


# --- the residual -----------------------------------------------------------------------------------------------------


def test_residual_is_restored_within_one_percent_from_a_small_private_file(tmp_path: Path) -> None:
    store = DiskStore(tmp_path)
    write_checkpoint(store, HEADS[2])

    restored = asyncio.run(restore_residual(store, HEADS[2]))

    assert restored.warnings == []
    assert np.linalg.norm(restored.residual_N - RESIDUAL_N) < 0.01 * np.linalg.norm(RESIDUAL_N)
    file = (tmp_path / "residual").stat()
    assert file.st_mode & 0o077 == 0
    assert file.st_size < RESIDUAL_N.nbytes / 3


def test_late_update_in_the_residual_is_saved_with_its_tokens(tmp_path: Path) -> None:
    async def main() -> None:
        store = DiskStore(tmp_path)
        async with running_checkpoints(store) as (checkpoints, _):
            await checkpoints.keep(HEADS[2], await make_residual(3 * RESIDUAL_N), carried_tokens=70)
            await checkpoints.finish()

        saved = await Checkpoints(RUN, PARTICIPANT, store, sink=lambda _: None).restore_residual(HEADS[2])

        assert saved.round == 2
        assert saved.carried_tokens == 70
        assert np.allclose(await saved.residual.values(0), 3 * RESIDUAL_N, atol=0.03 * LARGEST_RESIDUAL)

    asyncio.run(main())


@pytest.mark.parametrize("is_slow", [False, True])
def test_residual_may_change_right_after_handover_even_on_a_slow_disk(is_slow: bool, tmp_path: Path) -> None:
    has_changed = asyncio.Event()

    class DelayedStore(DiskStore):
        async def save_residual(self, parts: Iterable[bytes]) -> None:
            if is_slow:
                await has_changed.wait()
            await super().save_residual(parts)

    async def main() -> None:
        residual = await make_residual()
        async with running_checkpoints(DelayedStore(tmp_path)) as (checkpoints, _):
            await checkpoints.keep(HEADS[2], residual, carried_tokens=0)
            await residual.keep(fragment=0, x_F=np.full(ELEMENTS, 7.0, np.float32))
            has_changed.set()
            await checkpoints.finish()

        restored = await restore_residual(DiskStore(tmp_path), HEADS[2])
        assert restored.warnings == []
        assert np.allclose(restored.residual_N, RESIDUAL_N, atol=0.01 * LARGEST_RESIDUAL)

    asyncio.run(main())


def test_missing_residual_is_restored_as_zeros_without_a_warning(tmp_path: Path) -> None:
    restored = asyncio.run(restore_residual(DiskStore(tmp_path), HEADS[1]))

    assert np.array_equal(restored.residual_N, np.zeros(ELEMENTS))
    assert restored.warnings == []


@pytest.mark.parametrize("offset", [0, 9, 45, -1], ids=["round", "tokens", "values", "digest"])
def test_damaged_residual_is_dropped_and_reported(tmp_path: Path, offset: int) -> None:
    store = DiskStore(tmp_path)
    write_checkpoint(store, HEADS[2])
    path = tmp_path / "residual"
    flipped = bytearray(path.read_bytes())
    flipped[offset] ^= 0x40

    for damaged in (flipped, flipped[:-1]):
        path.write_bytes(damaged)
        restored = asyncio.run(restore_residual(store, HEADS[2]))

        assert not restored.residual_N.any()
        (warning,) = restored.warnings
        assert "damaged" in warning


def test_older_residual_is_restored_only_if_the_peer_missed_the_rounds_since(tmp_path: Path) -> None:
    store = DiskStore(tmp_path)
    for sample in CHAIN[:3]:
        asyncio.run(save_round(store, sample, snapshot=False))
    write_checkpoint(store, HEADS[2])
    absent_peer = peer_identity(50).peer_id

    def restore(peer: PeerId, *, at_round: int) -> Restored:
        return asyncio.run(restore_residual(store, HEADS[at_round], peer))

    assert restore(absent_peer, at_round=3).residual_N.any()

    # Round 3 may have counted a participant's residual already.
    restored = restore(PARTICIPANT, at_round=3)
    assert not restored.residual_N.any()
    assert "round 2" in restored.warnings[0]
    assert "round 3" in restored.warnings[0]

    # Without the record of round 4, nobody can tell who took part in it.
    assert not restore(absent_peer, at_round=4).residual_N.any()
    # A residual from after the head is useless too.
    assert not restore(PARTICIPANT, at_round=1).residual_N.any()


# --- crashes and full disks -------------------------------------------------------------------------------------------


class KilledError(BaseException):
    """Stands for the death of the process."""


class KillSwitch:
    """Lets a number of disk operations succeed, and makes all later ones raise `KilledError`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, allowed_operations: int) -> None:
        self._remaining = allowed_operations
        self.has_killed = False
        for owner, name in ((os, "open"), (os, "fsync"), (os, "pwrite"), (Path, "rename"), (Path, "unlink")):
            monkeypatch.setattr(owner, name, self._guard(getattr(owner, name)))

    def _guard(self, operation: Callable[..., object]) -> Callable[..., object]:
        def guarded(*args: object, **kwargs: object) -> object:
            self._remaining -= 1
            if self._remaining < 0:
                self.has_killed = True
                raise KilledError
            return operation(*args, **kwargs)

        return guarded


async def save_two_rounds(store: Store, committed_rounds: list[int]) -> None:
    """Write what a peer writes in two rounds with checkpoints, and append each round once its record is saved."""
    checkpoints = Checkpoints(RUN, PARTICIPANT, store, sink=lambda _: None)
    writer = asyncio.create_task(checkpoints.run())
    for round_number, sample in enumerate(CHAIN[:2], start=1):
        await store.save_results(round_number, sample.digest, sample.results)
        await store.save_acceptor(b"vote %d" % round_number)
        await store.save_record(round_number, sample.record)
        committed_rounds.append(round_number)

        await checkpoints.keep(sample.after, await make_residual(), carried_tokens=0)
        checkpoints.queue_head(sample.after)
        finishing = asyncio.create_task(checkpoints.finish())
        await asyncio.wait((finishing, writer), return_when=asyncio.FIRST_COMPLETED)
        if writer.done():
            writer.result()  # raises the writer's KilledError
    writer.cancel()
    await asyncio.gather(writer, return_exceptions=True)


@LONG
def test_last_committed_round_survives_a_kill_at_any_disk_operation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each pass allows one more disk operation before the kill, until the two rounds complete."""
    # Opening a store tries to remove a whole batch of half-written records, and each attempt would cost a pass.
    monkeypatch.setattr("swarm.storage.store.RECORDS_AT_ONCE", 2)

    for allowed_operations in itertools.count():
        folder = tmp_path / str(allowed_operations)
        asyncio.run(DiskStore(folder).save_snapshot(0, HEADS[0].vectors))
        committed_rounds = [0]

        with monkeypatch.context() as patch:
            patch.setattr(os, "fsync", lambda descriptor: None)  # a kill loses nothing that was written
            kill_switch = KillSwitch(patch, allowed_operations)
            with suppress(KilledError):
                asyncio.run(save_two_rounds(DiskStore(folder), committed_rounds))
        head = asyncio.run(resume(RUN, DiskStore(folder), report=lambda text: None))

        # The kill may come after a record is on disk, but before its write has returned.
        assert head is not None, allowed_operations
        assert committed_rounds[-1] <= head.round <= committed_rounds[-1] + 1, allowed_operations
        assert head.state_digest == HEADS[head.round].state_digest
        assert head.base_N[:].tobytes() == HEADS[head.round].base_N[:].tobytes()
        assert not list(folder.glob("**/*.new")), "half-written files must be removed"

        if not kill_switch.has_killed:
            assert allowed_operations > 40, "the kill switch has missed operations"
            break


@LONG
@NEEDS_USER_NAMESPACES
def test_previous_checkpoint_survives_a_really_full_disk(tmp_path: Path) -> None:
    """`full_disk.py` saves round 1 on a tiny file system, fills that, and tries to save round 2."""
    in_own_mount_namespace = ["unshare", "--user", "--map-root-user", "--mount"]
    script = 'mount -t tmpfs -o size=256k none "$1" && exec "$0" -m tests.unit.storage.full_disk "$1/state"'

    process = subprocess.run(
        [*in_own_mount_namespace, "sh", "-c", script, sys.executable, str(tmp_path)],
        capture_output=True,
        text=True,
        check=False,
        cwd=ROOT,
        env={**os.environ, "OMP_NUM_THREADS": "1"},
    )

    assert process.returncode == 0, process.stderr
    report = json.loads(process.stdout)
    assert report["filling_error"] == NO_SPACE
    assert report["checkpoint_error"].startswith("cannot write")
    assert report["checkpoint_error"].endswith(NO_SPACE)
    assert "not saved: cannot write" in report["residual_error"]
    assert report["residual_error"].endswith(NO_SPACE)
    assert report["vote_error"].startswith("cannot write")
    assert report["vote_error"].endswith(f"acceptor: {NO_SPACE}")
    assert report["newest_checkpoint"] == 1
    assert report["resumed_round"] == 1
    assert report["round_saved_after_freeing_space"] == 2
