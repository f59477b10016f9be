"""Keeps the inner optimizer's state over restarts, in one file in the trainer's scratch folder.

The trainer writes the file after it has handed an update over, or at its end, if `Saves` says so. The format is
safetensors, so nothing in the file is ever executed. Under differential privacy no state is kept, and `forget` removes
an old one.

A state is used only with the model, the recipe and the data files that it was made with. Otherwise a data set that was
withdrawn would live on in the state.
"""

import json
import shutil
import struct
from collections.abc import Iterator, Sequence
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from peers.training.inner_optimizer import States
from peers.training.state_files import LEAST_FREE, NAME, PARTS, About, Saves, UnusableError, age_s, forget
from swarm import growing
from swarm.charter.manifest import Charter
from swarm.clock import process_s
from swarm.diloco.ranks import ALONE, Ranks
from swarm.errors import StateError
from swarm.state.disk import replace_file

_TYPES = {
    torch.float32: "F32",
    torch.float64: "F64",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.uint8: "U8",
    torch.int64: "I64",
}
"""Safetensors' names of the types."""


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
    ) -> None:
        """Loads the state that an earlier trainer left, if it fits.

        Args:
            folder: the trainer's scratch folder.
            made_with: the digest that the function `made_with` returns.
            ranks: ranks that each have the whole model; the first one writes.
            pause_s: the least time between two saves.

        Raises:
            StateError: the disk refuses.
        """
        self._path = folder / NAME
        self._named = dict(model.named_parameters())
        self._inner = inner
        self._fused = {id(each) for group in inner.param_groups if group.get("fused") for each in group["params"]}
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
            if self._path.exists():
                about, states = self._read()
                self._inner.state.update(states)
                round_number = about.round
            elif parts.exists():
                from peers.training.sharded_state import load

                round_number = load(parts, self._named, self._inner, self._made_with)
            else:
                return ""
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
        about = About(made_with=self._made_with, round=round_number, steps=steps, numbers=numbers)
        try:
            for half_written in self._path.parent.glob(f"{NAME}.*.new"):
                half_written.unlink()
            if shutil.disk_usage(self._path.parent).free < LEAST_FREE * size_bytes:
                raise StateError(f"the disk has no room for {LEAST_FREE:g} times {size_bytes:,} bytes")
            replace_file(self._path, _encoded(tensors, about), mode=0o600)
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

    def _read(self) -> tuple[About, dict[Tensor, dict[str, Any]]]:
        """Raises UnusableError."""
        states: dict[Tensor, dict[str, Any]] = {}
        try:
            with safe_open(self._path, "pt") as file:
                about = msgspec.json.decode(file.metadata()["about"], type=About)
                if about.made_with != self._made_with:
                    raise UnusableError("was made with another model, recipe or data")
                for key in file.keys():  # noqa: SIM118
                    self._put(states, key, file.get_tensor(key))
        except (SafetensorError, OSError, msgspec.DecodeError, KeyError, TypeError):
            raise UnusableError("is damaged") from None
        for key, number in about.numbers.items():
            self._put(states, key, number)
        return about, states

    def _put(self, states: dict[Tensor, dict[str, Any]], key: str, value: Any) -> None:
        name, _, state = key.rpartition("/")
        parameter = self._named[name]
        if isinstance(value, Tensor) and value.is_floating_point() and not bool(value.isfinite().all()):
            raise UnusableError("holds a NaN or an infinity")
        made = self._inner.state.get(parameter, {}).get(state)
        if (
            isinstance(value, Tensor)
            and isinstance(made, Tensor)
            and (made.shape, made.dtype) == (value.shape, value.dtype)
        ):
            value = made.copy_(value)  # a device may have no room for the state twice
        # Torch keeps AdamW's count of steps on the CPU, except for its fused kernels.
        elif isinstance(value, Tensor) and (value.ndim or id(parameter) in self._fused):
            value = value.to(parameter.device)
        states.setdefault(parameter, {})[state] = value


def made_with(charter: Charter, files: Sequence[bytes], states: States) -> str:
    """A digest of the model, the recipe, the data files and the kind of states. A state fits only the same digest."""
    recipe = growing.to_canonical(charter.training.recipe)
    parts = (charter.model.schema_digest.encode(), charter.model.state_digest.encode(), recipe, states.encode())
    return sha256(b"\0".join((*parts, *sorted(files)))).hexdigest()


def _encoded(tensors: dict[str, Tensor], about: About) -> Iterator[memoryview]:
    """The file in pieces, so that no second copy of the whole state is made."""
    header: dict[str, Any] = {"__metadata__": {"about": msgspec.json.encode(about).decode()}}
    end = 0
    for key, tensor in tensors.items():
        begin, end = end, end + tensor.numel() * tensor.element_size()
        header[key] = {"dtype": _TYPES[tensor.dtype], "shape": list(tensor.shape), "data_offsets": [begin, end]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    yield memoryview(struct.pack("<Q", len(text)) + text)
    for tensor in tensors.values():
        yield tensor.detach().cpu().contiguous().flatten().view(torch.uint8).numpy().data
