"""Tracks which training checkpoints of a build stage are complete, so that an interrupted stage can resume.

    checkpoint-<step>/   the files of `transformers`, which writes trainer_state.json last
    whole.json           the index: every complete checkpoint, with the digest of its files

A checkpoint that the index does not list is incomplete. Folders from earlier versions have no index, and there a
checkpoint counts if its trainer_state.json is complete. The safetensors files in a checkpoint are marked as a member's
private weights (`peers.provenance.mark`).
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.data.digests import files_digest
from peers.provenance.mark import mark_weights
from swarm.platform.files import remove_file, remove_tree
from swarm.storage.disk import disk_errors, read_file, replace_file, sync_folder

_INDEX_NAME = "whole.json"
_TRAINER_STATE_NAME = "trainer_state.json"


@dataclass(frozen=True)
class ResumePoint:
    """The checkpoint from which a stage resumes."""

    checkpoint: Path | None
    """None if the stage starts from the beginning."""
    step: int
    is_damaged: bool
    """Whether the index lists a later checkpoint, which has been damaged since."""


def find_resume_point(folder: Path) -> ResumePoint:
    """Return the newest complete checkpoint, and remove newer incomplete ones. Raises StateError."""
    index = _read_index(folder)
    last_indexed_step = max((_step_of(Path(name)) for name in index or ()), default=0)
    for checkpoint in sorted(folder.glob("checkpoint-*"), key=_step_of, reverse=True):
        if _is_complete(checkpoint, index):
            step = _step_of(checkpoint)
            return ResumePoint(checkpoint, step, is_damaged=step < last_indexed_step)
        with disk_errors(checkpoint):
            remove_tree(checkpoint)
    return ResumePoint(None, 0, is_damaged=last_indexed_step > 0)


def start_index(folder: Path, resume_point: ResumePoint) -> None:
    """Write the index, after which only the checkpoints that it lists count. Raises StateError."""
    with disk_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
    index = _read_index(folder)
    if index is None:
        index = {}
        if resume_point.checkpoint is not None:
            index[resume_point.checkpoint.name] = _digest_of(resume_point.checkpoint)
    _write_index(folder, index)


def register(checkpoint: Path) -> None:
    """Mark the weights of a new checkpoint as a build's, and add the checkpoint to the index.

    Raises:
        StateError: the disk refuses.
        ModelError: the folder is no checkpoint.
    """
    mark_weights(checkpoint)
    _update_index(checkpoint)


def drop_file(checkpoint: Path, name: str) -> None:
    """Remove a file from a complete checkpoint, if it is there, and update the index. Raises StateError."""
    if (checkpoint / name).exists():
        with disk_errors(checkpoint):
            remove_file(checkpoint / name)
        _update_index(checkpoint)


def _update_index(checkpoint: Path) -> None:
    # The files must be on disk before the index calls them complete.
    sync_folder(checkpoint)
    index = _read_index(checkpoint.parent) or {}
    index[checkpoint.name] = _digest_of(checkpoint)
    _write_index(checkpoint.parent, index)


def _digest_of(checkpoint: Path) -> str:
    """Return one digest of all files in a checkpoint. Raises ModelError."""
    return files_digest(sorted(path for path in checkpoint.iterdir() if path.is_file()))


def _is_complete(checkpoint: Path, index: Mapping[str, str] | None) -> bool:
    if index is not None:
        return index.get(checkpoint.name) == _digest_of(checkpoint)
    try:
        json.loads((checkpoint / _TRAINER_STATE_NAME).read_bytes())
    except FileNotFoundError, ValueError:
        return False
    return True


def _step_of(checkpoint: Path) -> int:
    return int(checkpoint.name.rpartition("-")[2])


def _read_index(folder: Path) -> dict[str, str] | None:
    """Return the digests by checkpoint name, or None if there is no index. A damaged index lists nothing."""
    data = read_file(folder / _INDEX_NAME)
    if data is None:
        return None
    try:
        return msgspec.json.decode(data, type=dict[str, str])
    except msgspec.DecodeError:
        return {}


def _write_index(folder: Path, index: Mapping[str, str]) -> None:
    """Write the index without the checkpoints that have been deleted."""
    existing = {name: digest for name, digest in index.items() if (folder / name).is_dir()}
    replace_file(folder / _INDEX_NAME, [msgspec.json.encode(existing)])
