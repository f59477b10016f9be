"""Keeps the inner optimizer's state over restarts if every rank has a part of it.

Torch's distributed checkpoints store it as safetensors, with files for each rank, so nothing in them is ever executed.
They open on any number of devices.
"""

import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.hf_storage import HuggingFaceStorageReader, HuggingFaceStorageWriter
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torch.distributed.checkpoint.state_dict_loader import load as load_checkpoint
from torch.distributed.checkpoint.state_dict_saver import save as save_checkpoint

from peers.machine.device import cause_of
from peers.training.sharding import local
from peers.training.state_files import LEAST_FREE, PARTS, About, Saves, UnusableError, age_s, forget
from peers.training.state_files import NAME as WHOLE
from swarm.clock import process_s
from swarm.diloco.ranks import ALONE, Ranks
from swarm.errors import StateError
from swarm.state.disk import replace_file

_ABOUT = "about.json"
_FILE_BYTES = 2**30
"""Size limit: each file is made in memory first."""


class InnerParts:
    """One optimizer's state on disk. Every rank calls the same methods."""

    def __init__(
        self,
        folder: Path,
        model: nn.Module,
        inner: torch.optim.Optimizer,
        made_with: str,
        ranks: Ranks,
        pause_s: float = 0.0,
    ) -> None:
        """Loads the state that an earlier trainer left, if it fits. `pause_s` is as for `InnerState`."""
        self._path = folder / PARTS
        self._named = dict(model.named_parameters())
        self._inner = inner
        self._made_with = made_with
        self._ranks = ranks
        self.begins = self._take_up()
        """The optimizer's first state, in words; empty if new."""
        self._saves = Saves(pause_s, process_s(), age_s(folder))

    def _take_up(self) -> str:
        whole = self._path.with_name(WHOLE)
        path = self._path if self._ranks.agree(self._path.exists()) else whole
        if not self._ranks.agree(path.exists()):
            return ""
        try:
            round_number = load(path, self._named, self._inner, self._made_with, self._ranks)
        except UnusableError as cause:
            self._inner.state.clear()
            self._ranks.wait()
            if self._ranks.is_first:
                forget(self._path.parent)
            return f"the inner optimizer begins anew, since its state on disk {cause}"
        return f"the inner optimizer goes on from round {round_number}"

    def keep(self, round_number: int, steps: int, *, is_last: bool = False) -> str:
        """Writes the state if it is due. Returns the reason if that failed, and "" otherwise."""
        began_s = process_s()
        if self._ranks.agree(not self._saves.is_due(began_s, is_last=is_last)):
            return ""
        tensors, numbers = _split(self._named, self._inner)
        new = self._path.with_name(f"{PARTS}.new")
        about = About(made_with=self._made_with, round=round_number, steps=steps, numbers=numbers)
        cause = ""
        if self._ranks.is_first:
            shutil.rmtree(new, ignore_errors=True)
            size_bytes = self._ranks.count * _bytes(tensors)
            if shutil.disk_usage(self._path.parent).free < LEAST_FREE * size_bytes:
                cause = f"the disk has no room for {LEAST_FREE:g} times {size_bytes:,} bytes"
        try:
            if self._ranks.any(is_so=bool(cause)):
                raise StateError(cause)
            writer = HuggingFaceStorageWriter(str(new), _files(tensors), save_distributed=True)
            save_checkpoint(tensors, storage_writer=writer)
            if self._ranks.is_first:
                replace_file(new / _ABOUT, [msgspec.json.encode(about)], mode=0o600)
                forget(self._path.parent)
                new.rename(self._path)
        except (StateError, OSError, CheckpointException) as error:
            self._saves.refused(process_s())
            words = cause_of(
                next(iter(error.failures.values()))[0] if isinstance(error, CheckpointException) else error
            )
            return f"the inner optimizer's state was not kept for a restart: {words}"
        self._saves.made(began_s, process_s())
        return ""


def load(
    path: Path, named: Mapping[str, nn.Parameter], inner: torch.optim.Optimizer, made_with: str, ranks: Ranks = ALONE
) -> int:
    """Loads an optimizer's state from a folder of parts or a file of whole states.

    Returns the last round that the state has seen. Raises UnusableError.
    """
    numbers: dict[str, float] = {}
    state: dict[str, Tensor] = {}
    try:
        if path.is_dir():
            folder, about = str(path), msgspec.json.decode((path / _ABOUT).read_bytes(), type=About)
        else:
            folder = str(path.parent)
            with safe_open(path, "pt") as file:
                about = msgspec.json.decode(file.metadata()["about"], type=About)
                keys = [key for key in file.keys() if not file.get_slice(key).get_shape()]  # noqa: SIM118
                numbers = {key: float(file.get_tensor(key)) for key in keys}
        if about.made_with != made_with:
            raise UnusableError("was made with another model, recipe or data")
        for key, stored in HuggingFaceStorageReader(folder).read_metadata().state_dict_metadata.items():
            if key not in numbers and isinstance(stored, TensorStorageMetadata):
                name, _, part = key.rpartition("/")
                made = inner.state.get(named[name], {}).get(part)  # a device may have no room for the state twice
                state[key] = torch.zeros_like(named[name], requires_grad=False) if made is None else made
        load_checkpoint(state, storage_reader=HuggingFaceStorageReader(folder), no_dist=ranks.count == 1)
    except (OSError, msgspec.DecodeError, KeyError, ValueError, RuntimeError, SafetensorError, CheckpointException):
        raise UnusableError("is damaged") from None
    held: dict[str, Any] = {**state, **about.numbers, **numbers}
    if ranks.any(is_so=not all(bool(local(value).sum().isfinite()) for value in state.values())):
        raise UnusableError("holds a NaN or an infinity")
    fused = {id(each) for group in inner.param_groups if group.get("fused") for each in group["params"]}
    for key, value in held.items():
        name, _, part = key.rpartition("/")
        parameter = named[name]
        if not isinstance(value, Tensor):  # AdamW's count of steps, stored as a number
            value = torch.tensor(float(value), device=parameter.device if id(parameter) in fused else "cpu")
        inner.state.setdefault(parameter, {})[part] = value
    return about.round


def _split(
    named: Mapping[str, nn.Parameter], inner: torch.optim.Optimizer
) -> tuple[dict[str, Tensor], dict[str, int | float]]:
    """All states by "parameter/state": the tensors, and the single numbers."""
    tensors: dict[str, Tensor] = {}
    numbers: dict[str, int | float] = {}
    for name, parameter in named.items():
        for key, value in inner.state.get(parameter, {}).items():
            if isinstance(value, Tensor) and value.ndim:
                tensors[f"{name}/{key}"] = value
            else:
                numbers[f"{name}/{key}"] = float(value)
    return tensors, numbers


def _files(tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """The number of the file for each tensor."""
    found: dict[str, int] = {}
    number, size_bytes = 1, 0
    for key, tensor in tensors.items():
        size_bytes += _bytes({key: tensor})
        if size_bytes > _FILE_BYTES and found:
            number, size_bytes = number + 1, _bytes({key: tensor})
        found[key] = number
    return found


def _bytes(tensors: Mapping[str, Tensor]) -> int:
    """This rank's bytes of the tensors."""
    return sum(local(each).numel() * each.element_size() for each in tensors.values())
