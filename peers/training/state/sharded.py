"""Keeps the inner optimizer's state over restarts if every rank has a part of it.

Torch's distributed checkpoints store it as safetensors, with files for each rank, so nothing in them is ever executed.
They open on any number of devices.
"""

import shutil
import warnings
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors import SafetensorError
from torch import Tensor, nn
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.hf_storage import HuggingFaceStorageReader, HuggingFaceStorageWriter
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torch.distributed.checkpoint.state_dict_loader import load as load_checkpoint
from torch.distributed.checkpoint.state_dict_saver import save as save_checkpoint

from peers.machine.device import cause_of
from peers.training.inner_optimizer import make_states
from peers.training.lean.rounding import Noise
from peers.training.sharding import local
from peers.training.state.files import MIN_FREE, SHARDS_FOLDER, StateMetadata, UnusableError, remove_saved_state
from peers.training.state.forms import fill, sources_of
from peers.training.state.whole import StateKeeper, load_whole
from swarm.clock import process_s
from swarm.errors import StateError
from swarm.storage.disk import replace_file

_ABOUT = "about.json"
_FILE_BYTES = 2**30
"""Size limit: each file is made in memory first."""
_DAMAGE = (OSError, msgspec.DecodeError, KeyError, ValueError, RuntimeError, SafetensorError, CheckpointException)


class ShardedInnerState(StateKeeper):
    """For ranks that each have a part of the model."""

    def _take_up(self) -> str:
        has_parts = self._ranks.broadcast(self._parts.exists())
        if not (has_parts or self._ranks.broadcast(self._whole.exists())):
            return ""
        try:
            round_number = self._load_parts() if has_parts else self._load_whole()
        except UnusableError as cause:
            self._inner.state.clear()
            self._ranks.wait()
            if self._ranks.is_first:
                remove_saved_state(self._folder)
            return f"the inner optimizer begins anew, since its state on disk {cause}"
        return f"the inner optimizer goes on from round {round_number}"

    def _load_parts(self) -> int:
        """Loads each rank's shards from a folder of parts. Returns the last round that they have seen."""
        named, inner, ranks = self._named, self._inner, self._ranks
        state: dict[str, Tensor] = {}
        try:
            folder, about = str(self._parts), _about(self._parts, self._marks)
            for key, stored in HuggingFaceStorageReader(folder).read_metadata().state_dict_metadata.items():
                if isinstance(stored, TensorStorageMetadata):
                    name, _, part = key.rpartition("/")
                    made = inner.state.get(named[name], {}).get(part)  # a device may have no room for the state twice
                    state[key] = torch.zeros_like(named[name], requires_grad=False) if made is None else made
            load_checkpoint(state, storage_reader=HuggingFaceStorageReader(folder), no_dist=ranks.count == 1)
        except _DAMAGE:
            raise UnusableError("is damaged") from None
        held: dict[str, Any] = {**state, **about.numbers}
        if ranks.any(condition=not all(bool(local(value).sum().isfinite()) for value in state.values())):
            raise UnusableError("holds a NaN or an infinity")
        fused = {id(each) for group in inner.param_groups if group.get("fused") for each in group["params"]}
        for key, value in held.items():
            name, _, part = key.rpartition("/")
            parameter = named[name]
            if not isinstance(value, Tensor):  # AdamW's count of steps, stored as a number
                value = torch.tensor(float(value), device=parameter.device if id(parameter) in fused else "cpu")
            inner.state.setdefault(parameter, {})[part] = value
        return about.round

    def _load_whole(self) -> int:
        """Each rank reads its own rows, and all hear of a fault in any."""
        if not self._inner.state:
            make_states(self._inner)
        round_number, cause = 0, b""
        try:
            round_number = load_whole(self._whole, self._named, self._inner, self._marks)
        except UnusableError as error:
            cause = str(error).encode()
        if cause := max(self._ranks.gather(cause)):
            raise UnusableError(cause.decode())
        return round_number

    def keep(self, round_number: int, steps: int, *, is_last: bool = False) -> str:
        began_s = process_s()
        if self._ranks.broadcast(not self._saves.is_due(began_s, is_last=is_last)):
            return ""
        held = self._held()
        tensors = {key: value for key, value in held.items() if isinstance(value, Tensor) and value.ndim}
        numbers = {key: float(value) for key, value in held.items() if key not in tensors}
        new = self._parts.with_name(f"{SHARDS_FOLDER}.new")
        about = StateMetadata(made_with=self._made_with, round=round_number, steps=steps, numbers=numbers)
        cause = ""
        if self._ranks.is_first:
            shutil.rmtree(new, ignore_errors=True)
            size_bytes = self._ranks.count * sum(local(each).nbytes for each in tensors.values())
            if shutil.disk_usage(self._folder).free < MIN_FREE * size_bytes:
                cause = f"the disk has no room for {MIN_FREE:g} times {size_bytes:,} bytes"
        try:
            if self._ranks.any(condition=bool(cause)):
                raise StateError(cause)
            writer = HuggingFaceStorageWriter(str(new), _files(tensors), save_distributed=True)
            save_checkpoint(tensors, storage_writer=writer)
            if self._ranks.is_first:
                replace_file(new / _ABOUT, [msgspec.json.encode(about)], mode=0o600)
                remove_saved_state(self._folder)
                new.rename(self._parts)
        except (StateError, OSError, CheckpointException) as error:
            self._saves.note_failed(process_s())
            words = cause_of(
                next(iter(error.failures.values()))[0] if isinstance(error, CheckpointException) else error
            )
            return f"the inner optimizer's state was not kept for a restart: {words}"
        self._saves.note_saved(began_s, process_s())
        return ""


def load_from_parts(
    path: Path, named: Mapping[str, nn.Parameter], inner: torch.optim.Optimizer, marks: Collection[str]
) -> int:
    """Fills a whole model's allocated states, of any memory mode, from a folder of parts: one parameter at a time.

    Returns the last round that the state has seen. Raises UnusableError.
    """
    try:
        about, noise = _about(path, marks), Noise("cpu")
        keys = HuggingFaceStorageReader(str(path)).read_metadata().state_dict_metadata.keys()
        for name in dict.fromkeys(key.rpartition("/")[0] for key in keys):
            tensors = {key: torch.zeros(named[name].shape) for key in keys if key.rpartition("/")[0] == name}
            with warnings.catch_warnings(action="ignore"):  # torch warns of what `no_dist` asks for
                load_checkpoint(tensors, storage_reader=HuggingFaceStorageReader(str(path)), no_dist=True)
            if not all(bool(each.sum().isfinite()) for each in tensors.values()):
                raise UnusableError("holds a NaN or an infinity")
            state: dict[str, Any] = {key.rpartition("/")[2]: each for key, each in tensors.items()}
            state["step"] = about.numbers.get(f"{name}/step", 0)
            fill(inner.state[named[name]], sources_of(state), named[name], noise)
    except _DAMAGE:
        raise UnusableError("is damaged") from None
    return about.round


def _about(path: Path, marks: Collection[str]) -> StateMetadata:
    about = msgspec.json.decode((path / _ABOUT).read_bytes(), type=StateMetadata)
    if about.made_with not in marks:
        raise UnusableError("was made with another model, recipe or data")
    return about


def _files(tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """The number of the file for each tensor."""
    found: dict[str, int] = {}
    number, size_bytes = 1, 0
    for key, tensor in tensors.items():
        size_bytes += local(tensor).nbytes
        if size_bytes > _FILE_BYTES and found:
            number, size_bytes = number + 1, local(tensor).nbytes
        found[key] = number
    return found
