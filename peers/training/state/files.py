"""The file names, metadata and save schedule of the inner optimizer's state on disk, whole or sharded."""

import math
import shutil
from contextlib import suppress
from pathlib import Path

import msgspec

from swarm.clock import unix_s
from swarm.storage.disk import disk_errors

STATE_FILE = "inner-optimizer.safetensors"
SHARDS_FOLDER = "inner-optimizer"
"""The folder with the states of ranks that each had a part of the model."""
LEAN_SUFFIX = "+lean"
"""Appended to `made_with` for an 8-bit lean state, so that a release without that form starts afresh."""
_MAX_TIME_SHARE = 0.02
_RETRY_AFTER_S = 600.0
_FIRST_PAUSE_SHARE = 0.1
"""A trainer's first save waits for this share of `pause_s`, since the state of a few steps is not worth its bytes."""
MIN_FREE = 2.0
"""The free disk space that a save requires, as a multiple of the state's size. The node's own files need the rest."""


class StateMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """The metadata that is stored beside the tensors."""

    made_with: str
    """The `setup_digest` of the trainer that saved the state."""
    round: int
    """The last round whose inner steps the state has seen."""
    steps: int
    """The inner steps of that round."""
    numbers: dict[str, int | float]
    """The states that are not tensors."""


class SaveSchedule:
    """Decides when the state is saved, so that saving takes at most a fiftieth of the time and spares the disk."""

    def __init__(self, pause_s: float, now_s: float, age_s: float = math.inf) -> None:
        """Schedule the first save.

        Args:
            pause_s: The minimum time between two saves, from `swarm.storage.write_budget`.
            age_s: The age of the saved state, so that the pause continues over a restart.
        """
        self._pause_s = pause_s
        self._next_s = now_s + max(_FIRST_PAUSE_SHARE * pause_s, pause_s - age_s)

    def is_due(self, now_s: float, *, is_last: bool = False) -> bool:
        """Return whether to save now. At the trainer's end (`is_last`), a save is due if there is a pause at all."""
        if is_last:
            return self._pause_s > 0
        return now_s >= self._next_s

    def note_saved(self, began_s: float, now_s: float) -> None:
        """Schedule the next save after one that took from `began_s` until now."""
        self._next_s = now_s + max(self._pause_s, (now_s - began_s) / _MAX_TIME_SHARE)

    def note_failed(self, now_s: float) -> None:
        """Schedule another try after the disk has refused a save."""
        self._next_s = now_s + _RETRY_AFTER_S


def age_s(folder: Path) -> float:
    """Return the seconds since the state in a scratch folder was saved, or infinity if there is none."""
    for path in (folder / STATE_FILE, folder / SHARDS_FOLDER):
        with suppress(OSError):
            return max(0.0, unix_s() - path.stat().st_mtime)
    return math.inf


class UnusableError(Exception):
    """A saved state cannot be used. The message, such as "is damaged", completes a sentence about the state."""


def remove_saved_state(folder: Path) -> None:
    """Remove a state that must not or cannot be used. Raises StateError."""
    path = folder / STATE_FILE
    parts = folder / SHARDS_FOLDER
    with disk_errors(path):
        path.unlink(missing_ok=True)
        if parts.exists():
            shutil.rmtree(parts)
