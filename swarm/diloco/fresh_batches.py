"""Keeps a restarted Hugging Face `Trainer` from repeating batches, which secure aggregation forbids.

Secure aggregation reveals only the sum of several members' updates. If the same update were in two sums, subtracting
one from the other would cancel it, and could expose another member's. The order of a `Trainer`'s batches follows from
its seed, so after a restart it would repeat all batches since its last checkpoint.
"""

import logging
import secrets
from pathlib import Path
from typing import Any

from swarm.errors import StateError
from swarm.storage.disk import read_file, replace_file

_log = logging.getLogger("tapestry")
_POSITION_FILE = "shared-steps"
_SEED_BITS = 62
"""The sampler adds the epoch to its seed, and the sum must fit into 63 bits."""


class FreshBatches:
    """Reshuffles the data with a new seed, or if their order is fixed, remembers which steps were already shared.

    Args:
        loader: The Trainer's data loader.
        folder: Where the number of the last shared step is kept.
        first_step: The Trainer's `global_step` at its start.

    Raises:
        StateError: The file with that number is damaged.
    """

    def __init__(self, loader: Any, folder: Path, first_step: int) -> None:
        self._path = folder / _POSITION_FILE
        self._is_reshuffled = _reshuffle(loader)
        self._shared_steps = 0 if self._is_reshuffled else self._read_position()
        if self._shared_steps > first_step:
            _log.warning(
                "secure aggregation forbids repeating batches, and this Trainer's come in a fixed order, so its steps "
                "%d to %d change no weights. Resume from a later checkpoint to save that time, or delete %s if the "
                "data are new",
                first_step + 1,
                self._shared_steps,
                self._path,
            )

    def is_repeat(self, step: int) -> bool:
        """Return whether the batch of a step, counted from 1, may be in an earlier update."""
        return step <= self._shared_steps

    def save_position(self, step: int) -> None:
        """Save that the steps up to this one are shared. Call this before their update leaves.

        Raises:
            StateError: The file cannot be written.
        """
        if not self._is_reshuffled and step > self._shared_steps:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            replace_file(self._path, [str(step).encode()])

    def _read_position(self) -> int:
        stored = read_file(self._path)
        try:
            return 0 if stored is None else int(stored)
        except ValueError:
            raise StateError(f"{self._path} is damaged: write the Trainer's last step number into it") from None


def _reshuffle(loader: Any) -> bool:
    """Give Accelerate's random sampler a new seed. Return False if the loader does not use that sampler."""
    sampler: Any = getattr(getattr(loader, "batch_sampler", None), "sampler", None)
    if not hasattr(sampler, "initial_seed"):
        return False
    sampler.initial_seed = secrets.randbits(_SEED_BITS)
    return True
