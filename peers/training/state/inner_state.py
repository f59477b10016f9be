"""Keeps the inner optimizer's state over restarts, in one file in the trainer's scratch folder.

The trainer writes the file after it has handed an update over, or at its end, if `Saves` says so. The format is
safetensors, so nothing in the file is ever executed. Under differential privacy no state is kept, and `forget` removes
an old one.

A state is used only with the model, the recipe and the data files that it was made with. Otherwise a data set that was
withdrawn would live on in the state. A state of another rung is converted as it is read.
"""

import shutil
from collections.abc import Sequence
from hashlib import sha256
from pathlib import Path

import torch
from torch import Tensor, nn

from peers.machine.accelerator import States
from peers.training.inner_optimizer import make_states
from peers.training.state.files import LEAN_MARK, LEAST_FREE, NAME, PARTS, About, Saves, UnusableError, age_s, forget
from peers.training.state.forms import is_lean_state
from peers.training.state.whole import encoded, load_whole
from swarm import growing
from swarm.charter.manifest import Charter
from swarm.clock import process_s
from swarm.diloco.ranks import ALONE, Ranks
from swarm.errors import StateError
from swarm.storage.disk import replace_file


class InnerState:
    """One optimizer's state on disk."""

    def __init__(
        self,
        folder: Path,
        model: nn.Module,
        inner: torch.optim.Optimizer,
        made_with: str,
        ranks: Ranks = ALONE,
        pause_s: float = 0.0,
        alike: Sequence[str] = (),
    ) -> None:
        """Loads the state that an earlier trainer left, if it fits.

        Args:
            folder: the trainer's scratch folder.
            made_with: the digest that the function `made_with` returns.
            ranks: ranks that each have the whole model; the first one writes.
            pause_s: the least time between two saves.
            alike: the digests for other kinds of states, which are converted.

        Raises:
            StateError: the disk refuses.
        """
        self._path = folder / NAME
        self._named = dict(model.named_parameters())
        self._inner = inner
        self._marks = (made_with, *alike)
        self._made_with = made_with
        self._writes = ranks.is_first
        if not self._writes:
            ranks.wait()  # until the first rank has removed an unusable state
        self.begins = self._take_up()
        """The optimizer's first state, in words; empty if new."""
        self._saves = Saves(pause_s, process_s(), age_s(folder))
        if self._writes:
            ranks.wait()

    def _take_up(self) -> str:
        parts = self._path.with_name(PARTS)
        try:
            if not self._path.exists() and not parts.exists():
                return ""
            if not self._inner.state:
                make_states(self._inner)
            if self._path.exists():
                round_number = load_whole(self._path, self._named, self._inner, self._marks)
            else:
                from peers.training.state.sharded import load_from_parts

                round_number = load_from_parts(parts, self._named, self._inner, self._marks)
        except UnusableError as cause:
            self._inner.state.clear()
            forget(self._path.parent)
            return f"the inner optimizer begins anew, since its state on disk {cause}"
        return f"the inner optimizer goes on from round {round_number}"

    def keep(self, round_number: int, steps: int, *, is_last: bool = False) -> str:
        """Writes the state if it is due. Returns the reason if that failed, and "" otherwise."""
        began_s = process_s()
        if not (self._writes and self._saves.is_due(began_s, is_last=is_last)):
            return ""
        tensors, numbers = self._split()
        if not tensors:
            return ""  # in mode `gradient` the inner optimizer never steps
        size_bytes = sum(tensor.numel() * tensor.element_size() for tensor in tensors.values())
        mark = self._made_with + LEAN_MARK * is_lean_state(tensors)
        about = About(made_with=mark, round=round_number, steps=steps, numbers=numbers)
        try:
            for half_written in self._path.parent.glob(f"{NAME}.*.new"):
                half_written.unlink()
            if shutil.disk_usage(self._path.parent).free < LEAST_FREE * size_bytes:
                raise StateError(f"the disk has no room for {LEAST_FREE:g} times {size_bytes:,} bytes")
            replace_file(self._path, encoded(tensors, about), mode=0o600)
            shutil.rmtree(self._path.with_name(PARTS), ignore_errors=True)
        except (StateError, OSError) as error:
            self._saves.refused(process_s())
            return f"the inner optimizer's state was not kept for a restart: {error}"
        self._saves.made(began_s, process_s())
        return ""

    def _split(self) -> tuple[dict[str, Tensor], dict[str, int | float]]:
        """All states by "parameter/state": the tensors, and the numbers."""
        held = {
            f"{name}/{key}": value
            for name, parameter in self._named.items()
            for key, value in self._inner.state.get(parameter, {}).items()
        }
        found = [(key, value) for key, value in held.items() if isinstance(value, Tensor)]
        tensors = dict(sorted(found, key=lambda item: -item[1].element_size()))  # largest first, so all are aligned
        return tensors, {key: value for key, value in held.items() if isinstance(value, int | float)}


def made_with(charter: Charter, files: Sequence[bytes], states: States) -> str:
    """A digest of the model, the recipe, the data files and the kind of states that the float32 rung has."""
    recipe = growing.to_canonical(charter.training.recipe)
    parts = (charter.model.schema_digest.encode(), charter.model.state_digest.encode(), recipe, states.encode())
    return sha256(b"\0".join((*parts, *sorted(files)))).hexdigest()
