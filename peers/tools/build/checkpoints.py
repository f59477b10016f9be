"""Finds the checkpoint from which a stage goes on. A checkpoint counts once it is completely on disk.

    checkpoint-<step>/   the files of `transformers`, trainer_state.json last
    whole.json           the checkpoints that are on disk, each with the digest of its files

A checkpoint that whole.json does not name is incomplete. Folders from earlier versions lack whole.json: there a
checkpoint counts if its trainer_state.json is complete. Safetensors files in checkpoints bear the mark of a build.
"""

import json
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import msgspec

from peers.data.digests import files_digest
from peers.provenance.mark import mark_weights
from swarm.storage.disk import disk_errors, read_file, replace_file, sync_folder

_WHOLE = "whole.json"
_STATE = "trainer_state.json"


@dataclass(frozen=True)
class ResumePoint:
    """The checkpoint from which a stage goes on."""

    checkpoint: Path | None
    step: int
    is_damaged: bool
    """Whether a later checkpoint is damaged."""


def find_resume_point(folder: Path) -> ResumePoint:
    """The newest complete checkpoint. Newer incomplete ones are removed. Raises StateError."""
    known = _read(folder)
    last = max(map(_step_of, map(Path, known or ())), default=0)
    for path in sorted(folder.glob("checkpoint-*"), key=_step_of, reverse=True):
        if _is_ended(path) if known is None else known.get(path.name) == _digest_of(path):
            return ResumePoint(path, _step_of(path), _step_of(path) < last)
        with disk_errors(path):
            shutil.rmtree(path)
    return ResumePoint(None, 0, last > 0)


def start_index(folder: Path, found: ResumePoint) -> None:
    """Writes whole.json: from now on only checkpoints that it names count. Raises StateError."""
    with disk_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
    known = _read(folder)
    if known is None:
        known = {} if found.checkpoint is None else {found.checkpoint.name: _digest_of(found.checkpoint)}
    _write(folder, known)


def register(checkpoint: Path) -> None:
    """Marks the weights of a new checkpoint, and adds it to whole.json once it is on disk.

    Raises:
        StateError: the disk refuses.
        ModelError: the folder is no checkpoint.
    """
    mark_weights(checkpoint)
    _note(checkpoint)


def remove_file(checkpoint: Path, name: str) -> None:
    """Removes a file from a complete checkpoint, if it has one of that name. Raises StateError."""
    if (checkpoint / name).exists():
        with disk_errors(checkpoint):
            (checkpoint / name).unlink()
        _note(checkpoint)


def _note(checkpoint: Path) -> None:
    sync_folder(checkpoint)
    _write(checkpoint.parent, {**(_read(checkpoint.parent) or {}), checkpoint.name: _digest_of(checkpoint)})


def _digest_of(checkpoint: Path) -> str:
    """Raises ModelError."""
    return files_digest(sorted(path for path in checkpoint.iterdir() if path.is_file()))


def _is_ended(checkpoint: Path) -> bool:
    try:
        json.loads((checkpoint / _STATE).read_bytes())
    except (FileNotFoundError, ValueError):
        return False
    return True


def _step_of(checkpoint: Path) -> int:
    return int(checkpoint.name.rpartition("-")[2])


def _read(folder: Path) -> Mapping[str, str] | None:
    """Digests by the names of checkpoints; None if whole.json is missing."""
    data = read_file(folder / _WHOLE)
    try:
        return None if data is None else msgspec.json.decode(data, type=dict[str, str])
    except msgspec.DecodeError:
        return {}


def _write(folder: Path, known: Mapping[str, str]) -> None:
    """Leaves out checkpoints that are gone."""
    replace_file(
        folder / _WHOLE, [msgspec.json.encode({name: each for name, each in known.items() if (folder / name).is_dir()})]
    )
