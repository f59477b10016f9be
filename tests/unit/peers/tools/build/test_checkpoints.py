"""Checkpoints of a stage: which one it resumes from, and how a power cut leaves them."""

import os
from pathlib import Path

import pytest

from peers.provenance.mark import is_sovereign
from peers.tools.build import checkpoints
from peers.tools.build.checkpoints import find_resume_point
from tests.unit.peers.tools.build.manifests import write_weights


def checkpoint(folder: Path, step: int, state: str | None) -> Path:
    path = write_weights(folder / f"checkpoint-{step}", step, "adapter_model.safetensors")
    if state is not None:
        (path / "trainer_state.json").write_text(state)
    return path


def vouched(folder: Path, step: int) -> Path:
    path = checkpoint(folder, step, "{}")
    checkpoints.register(path)
    return path


def test_stage_resumes_from_the_newest_complete_checkpoint(tmp_path: Path) -> None:
    """The checkpoints are laid out as an earlier version wrote them."""
    assert find_resume_point(tmp_path / "none").checkpoint is None
    old = checkpoint(tmp_path, 9, "{}")
    whole = checkpoint(tmp_path, 10, '{"global_step": 10}')
    cut_short = [checkpoint(tmp_path, 20, None), checkpoint(tmp_path, 30, ""), checkpoint(tmp_path, 100, '{"global')]
    found = find_resume_point(tmp_path)
    assert (found.checkpoint, found.step, found.is_damaged) == (whole, 10, False)
    assert old.is_dir()
    assert not any(path.exists() for path in cut_short)
    checkpoints.start_index(tmp_path, found)
    assert find_resume_point(tmp_path) == found
    unknown = checkpoint(tmp_path, 50, "{}")
    assert find_resume_point(tmp_path) == found
    assert not unknown.exists()


def test_checkpoint_is_used_only_after_it_is_synced_to_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A power cut can leave complete state files beside weights that never reached the disk."""
    checkpoints.start_index(tmp_path, find_resume_point(tmp_path))
    first = vouched(tmp_path, 50)
    second = vouched(tmp_path, 100)
    assert is_sovereign(first / "adapter_model.safetensors")
    assert is_sovereign(first)
    unsynced = checkpoint(tmp_path, 150, "{}")
    found = find_resume_point(tmp_path)
    assert (found.checkpoint, found.is_damaged, unsynced.exists()) == (second, False, False)
    os.truncate(second / "adapter_model.safetensors", 0)
    found = find_resume_point(tmp_path)
    assert (found.checkpoint, found.step, found.is_damaged, second.exists()) == (first, 50, True, False)
    checkpoints.start_index(tmp_path, found)
    assert not find_resume_point(tmp_path).is_damaged, "said once"
    os.truncate(first / "trainer_state.json", 1)
    assert (find_resume_point(tmp_path).checkpoint, find_resume_point(tmp_path).step) == (None, 0)

    synced: set[int] = set()
    sync = os.fsync

    def recorded(descriptor: int) -> None:
        synced.add(os.fstat(descriptor).st_ino)
        sync(descriptor)

    path = checkpoint(tmp_path, 200, "{}")
    monkeypatch.setattr(os, "fsync", recorded)
    checkpoints.register(path)
    assert {each.stat().st_ino for each in (path, *path.iterdir(), tmp_path)} <= synced


def test_damaged_index_invalidates_all_checkpoints(tmp_path: Path) -> None:
    vouched(tmp_path, 50)
    (tmp_path / "whole.json").write_bytes(b"{")
    assert find_resume_point(tmp_path).checkpoint is None
