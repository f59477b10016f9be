"""Tests which checkpoint an interrupted fine-tuning stage resumes from, also after a power cut.

A power cut can leave a complete `trainer_state.json` beside weights that never reached the disk. So a checkpoint counts
only once it is *registered*: synced to disk, and entered in an index. Earlier versions wrote no index.
"""

import os
from pathlib import Path

import pytest

from peers.provenance.mark import is_sovereign
from peers.tools.build import checkpoints
from peers.tools.build.checkpoints import find_resume_point
from tests.unit.peers.tools.build.manifests import write_weights

WEIGHTS_FILE = "adapter_model.safetensors"


def write_checkpoint(folder: Path, step: int, trainer_state: str | None = "{}") -> Path:
    """Write a checkpoint without registering it."""
    checkpoint = write_weights(folder / f"checkpoint-{step}", value=step, name=WEIGHTS_FILE)
    if trainer_state is not None:
        (checkpoint / "trainer_state.json").write_text(trainer_state)
    return checkpoint


def write_registered_checkpoint(folder: Path, step: int) -> Path:
    checkpoint = write_checkpoint(folder, step)
    checkpoints.register(checkpoint)
    return checkpoint


@pytest.fixture
def indexed_folder(tmp_path: Path) -> Path:
    """A folder with an empty index."""
    checkpoints.start_index(tmp_path, find_resume_point(tmp_path))
    return tmp_path


def test_a_missing_folder_has_no_checkpoint(tmp_path: Path) -> None:
    assert find_resume_point(tmp_path / "none").checkpoint is None


def test_without_an_index_a_stage_resumes_from_the_newest_complete_checkpoint(tmp_path: Path) -> None:
    older = write_checkpoint(tmp_path, step=9)
    newest_complete = write_checkpoint(tmp_path, step=10, trainer_state='{"global_step": 10}')
    incomplete = [
        write_checkpoint(tmp_path, step=20, trainer_state=None),
        write_checkpoint(tmp_path, step=30, trainer_state=""),
        write_checkpoint(tmp_path, step=100, trainer_state='{"global'),
    ]

    resume_point = find_resume_point(tmp_path)

    assert resume_point.checkpoint == newest_complete
    assert resume_point.step == 10
    assert not resume_point.is_damaged
    assert older.is_dir()
    assert not any(checkpoint.exists() for checkpoint in incomplete)


def test_a_new_index_keeps_the_resume_point_and_rejects_unregistered_checkpoints(tmp_path: Path) -> None:
    write_checkpoint(tmp_path, step=9)
    write_checkpoint(tmp_path, step=10)
    resume_point = find_resume_point(tmp_path)

    checkpoints.start_index(tmp_path, resume_point)
    assert find_resume_point(tmp_path) == resume_point

    unregistered = write_checkpoint(tmp_path, step=50)
    assert find_resume_point(tmp_path) == resume_point
    assert not unregistered.exists()


def test_stage_resumes_from_the_newest_registered_checkpoint(indexed_folder: Path) -> None:
    write_registered_checkpoint(indexed_folder, step=50)
    newest_registered = write_registered_checkpoint(indexed_folder, step=100)
    unregistered = write_checkpoint(indexed_folder, step=150)

    resume_point = find_resume_point(indexed_folder)

    assert resume_point.checkpoint == newest_registered
    assert not resume_point.is_damaged
    assert not unregistered.exists()


def test_damaged_checkpoints_are_skipped_and_reported_once(indexed_folder: Path) -> None:
    older = write_registered_checkpoint(indexed_folder, step=50)
    newer = write_registered_checkpoint(indexed_folder, step=100)

    os.truncate(newer / WEIGHTS_FILE, 0)
    resume_point = find_resume_point(indexed_folder)
    assert resume_point.checkpoint == older
    assert resume_point.step == 50
    assert resume_point.is_damaged
    assert not newer.exists()

    # The resumed stage starts a new index, which no longer lists the damaged checkpoint.
    checkpoints.start_index(indexed_folder, resume_point)
    assert not find_resume_point(indexed_folder).is_damaged

    os.truncate(older / "trainer_state.json", 1)
    assert find_resume_point(indexed_folder).checkpoint is None
    assert find_resume_point(indexed_folder).step == 0


def test_registering_marks_the_weights_as_the_members_own(indexed_folder: Path) -> None:
    checkpoint = write_registered_checkpoint(indexed_folder, step=50)

    assert is_sovereign(checkpoint / WEIGHTS_FILE)
    assert is_sovereign(checkpoint)


def test_registering_syncs_every_file_and_folder(indexed_folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    checkpoint = write_checkpoint(indexed_folder, step=200)
    synced_inodes: set[int] = set()
    real_fsync = os.fsync

    def record_fsync(descriptor: int) -> None:
        synced_inodes.add(os.fstat(descriptor).st_ino)
        real_fsync(descriptor)

    monkeypatch.setattr(os, "fsync", record_fsync)

    checkpoints.register(checkpoint)

    for path in (indexed_folder, checkpoint, *checkpoint.iterdir()):
        assert path.stat().st_ino in synced_inodes, path


def test_damaged_index_invalidates_all_checkpoints(tmp_path: Path) -> None:
    write_registered_checkpoint(tmp_path, step=50)
    index = tmp_path / "whole.json"

    index.write_bytes(b"{")

    assert find_resume_point(tmp_path).checkpoint is None
