"""Names, limits and metadata of the inner optimizer's state on disk, whole or sharded."""

import shutil
from pathlib import Path

import msgspec

from swarm.state.disk import told

NAME = "inner-optimizer.safetensors"
PARTS = "inner-optimizer"
"""The folder with the states of ranks that each had a part of the model."""
SHARE_OF_TIME = 0.02
AGAIN_AFTER_S = 600.0
"""Seconds to the next try after the disk has refused."""
LEAST_FREE = 2.0
"""The disk must have room for so many times the state's size: votes and results come first."""


class About(msgspec.Struct, frozen=True, kw_only=True):
    """Metadata beside the tensors."""

    made_with: str
    round: int
    """The last round whose inner steps the state has seen."""
    steps: int
    """Inner steps of that round."""
    numbers: dict[str, int | float]
    """States that are no tensors."""


class UnusableError(Exception):
    """The message ends a sentence that begins with the state."""


def forget(folder: Path) -> None:
    """Removes a state that must not or cannot be used. Raises StateError."""
    path, parts = folder / NAME, folder / PARTS
    with told(path):
        path.unlink(missing_ok=True)
        if parts.exists():
            shutil.rmtree(parts)
