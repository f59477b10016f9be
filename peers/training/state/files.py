"""Names, times, limits and metadata of the inner optimizer's state on disk, whole or sharded."""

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
"""Ends the digest of a lean state, so that a release without that form begins anew instead of failing on it."""
_SHARE_OF_TIME = 0.02
_AGAIN_AFTER_S = 600.0
"""Seconds to the next try after the disk has refused."""
_FIRST_SHARE = 0.1
"""A trainer's first save waits for this part of the pause: a state of a few steps is not worth its bytes."""
MIN_FREE = 2.0
"""The disk must have room for so many times the state's size: votes and results come first."""


class StateMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """Metadata beside the tensors."""

    made_with: str
    round: int
    """The last round whose inner steps the state has seen."""
    steps: int
    """Inner steps of that round."""
    numbers: dict[str, int | float]
    """States that are no tensors."""


class SaveSchedule:
    """Says when the state is saved: in at most a fiftieth of the time. With a pause, it is also saved at the end."""

    def __init__(self, pause_s: float, now_s: float, age_s: float = math.inf) -> None:
        """`pause_s` is that of `swarm.storage.write_budget`. It runs on over restarts: `age_s` is that of the saved
        state."""
        self._pause_s = pause_s
        self._next_s = now_s + max(_FIRST_SHARE * pause_s, pause_s - age_s)

    def is_due(self, now_s: float, *, is_last: bool = False) -> bool:
        return self._pause_s > 0 if is_last else now_s >= self._next_s

    def note_saved(self, began_s: float, now_s: float) -> None:
        self._next_s = now_s + max(self._pause_s, (now_s - began_s) / _SHARE_OF_TIME)

    def note_failed(self, now_s: float) -> None:
        self._next_s = now_s + _AGAIN_AFTER_S


def age_s(folder: Path) -> float:
    """Seconds since the state in a scratch folder was saved; infinite if there is none."""
    for path in (folder / STATE_FILE, folder / SHARDS_FOLDER):
        with suppress(OSError):
            return max(0.0, unix_s() - path.stat().st_mtime)
    return math.inf


class UnusableError(Exception):
    """The message ends a sentence that begins with the state."""


def remove_saved_state(folder: Path) -> None:
    """Removes a state that must not or cannot be used. Raises StateError."""
    path, parts = folder / STATE_FILE, folder / SHARDS_FOLDER
    with disk_errors(path):
        path.unlink(missing_ok=True)
        if parts.exists():
            shutil.rmtree(parts)
