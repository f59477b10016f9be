"""The file names and metadata of the inner optimizer's state on disk, whole or sharded."""

import math
from contextlib import suppress
from pathlib import Path

import msgspec

from swarm.clock import unix_s
from swarm.platform.files import remove_file, remove_tree
from swarm.storage.disk import disk_errors
from swarm.storage.optimizer_files import RECENT_STEPS_FILE, SHARDS_FOLDER, STATE_FILE

LEAN_SUFFIX = "+lean"
"""Appended to `made_with` for an 8-bit lean state, so that a release without that form starts afresh."""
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
        remove_file(path, missing_ok=True)
        remove_file(folder / RECENT_STEPS_FILE, missing_ok=True)
        if parts.exists():
            remove_tree(parts)
