"""Keeps the inner optimizer's state over restarts, in one file in the trainer's scratch folder.

The trainer writes the file after it has handed an update over, or at its end, if `SaveSchedule` finds that due. The
format is safetensors, so nothing in the file is ever executed. Under differential privacy no state is kept, and an old
one is removed.

A state is used only with the model, the hyperparameters and the data files that it was made with. Otherwise a data set
that was withdrawn would live on in the state. A state from another memory mode is converted as it is read.
"""

import shutil
from collections.abc import Sequence
from hashlib import sha256

from torch import Tensor

from peers.machine.accelerator import States
from peers.training.inner_optimizer import make_states
from peers.training.state.files import (
    LEAN_SUFFIX,
    MIN_FREE,
    STATE_FILE,
    StateMetadata,
    UnusableError,
    remove_saved_state,
)
from peers.training.state.forms import is_lean_state
from peers.training.state.whole import StateKeeper, encode_state, load_whole
from swarm.charter.manifest import Charter
from swarm.clock import process_s
from swarm.errors import StateError
from swarm.platform.files import remove_file, remove_tree
from swarm.storage.disk import replace_file
from swarm.versioning import serialization


class InnerState(StateKeeper):
    """Keeps the state for ranks that each have the whole model. Only the first rank writes it."""

    def _restore(self) -> str:
        # The first rank loads before the others, so that it has removed an unusable state before they look.
        if not self._ranks.is_first:
            self._ranks.wait()
        message = self._load()
        if self._ranks.is_first:
            self._ranks.wait()
        return message

    def _load(self) -> str:
        try:
            if not self._file.exists() and not self._shards.exists():
                return ""
            if not self._inner.state:
                make_states(self._inner)
            if self._file.exists():
                round_number = load_whole(self._file, self._named, self._inner, self._usable_digests)
            else:
                from peers.training.state.sharded import load_from_parts

                round_number = load_from_parts(self._shards, self._named, self._inner, self._usable_digests)
        except UnusableError as cause:
            self._inner.state.clear()
            remove_saved_state(self._folder)
            return f"the inner optimizer begins anew, since its state on disk {cause}"
        return f"the inner optimizer resumes from round {round_number}"

    def save_if_due(self, round_number: int, steps: int, *, is_last: bool = False) -> str:
        began_s = process_s()
        if not (self._ranks.is_first and self._schedule.is_due(began_s, is_last=is_last)):
            return ""

        states = self._flat_states()
        tensors = {key: value for key, value in states.items() if isinstance(value, Tensor)}
        numbers = {key: value for key, value in states.items() if isinstance(value, int | float)}
        if not tensors:
            return ""  # in mode `gradient` the inner optimizer never steps
        size_bytes = sum(tensor.nbytes for tensor in tensors.values())
        digest = self._digest + LEAN_SUFFIX if is_lean_state(tensors) else self._digest
        metadata = StateMetadata(made_with=digest, round=round_number, steps=steps, numbers=numbers)

        try:
            for half_written in self._folder.glob(f"{STATE_FILE}.*.new"):
                remove_file(half_written)
            if shutil.disk_usage(self._folder).free < MIN_FREE * size_bytes:
                raise StateError(f"the disk has no room for {MIN_FREE:g} times {size_bytes:,} bytes")
            replace_file(self._file, encode_state(tensors, metadata), mode=0o600)
            remove_tree(self._shards, ignore_errors=True)
        except (StateError, OSError) as error:
            self._schedule.note_failed(process_s())
            return f"the inner optimizer's state was not kept for a restart: {error}"
        self._schedule.note_saved(began_s, process_s())
        return ""


def setup_digest(charter: Charter, files: Sequence[bytes], states: States) -> str:
    """Return a digest of the model, the hyperparameters, the data files and the precision of float32 mode's states."""
    hyperparameters = serialization.to_canonical(charter.training.recipe)
    model = charter.model
    parts = (model.schema_digest.encode(), model.state_digest.encode(), hyperparameters, states.encode())
    return sha256(b"\0".join((*parts, *sorted(files)))).hexdigest()


def usable_digests(charter: Charter, files: Sequence[bytes], states: States) -> tuple[str, str]:
    """Return the `setup_digest`, and that with the other precision, whose state is usable after a conversion."""
    other_states: States = "8bit" if states == "full" else "full"
    return setup_digest(charter, files, states), setup_digest(charter, files, other_states)
