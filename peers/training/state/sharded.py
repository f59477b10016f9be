"""Keeps the inner optimizer's state over restarts if every rank has a part of it.

Torch's distributed checkpoints store it as safetensors, with files for each rank, so nothing in them is ever executed.
Such a checkpoint can be loaded on any number of devices.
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
from peers.training.state.whole import StateKeeper, load_whole, split_key
from swarm.clock import process_s
from swarm.errors import StateError
from swarm.platform.files import remove_tree, rename_path
from swarm.storage.disk import replace_file

_METADATA_FILE = "about.json"
_MAX_FILE_BYTES = 2**30
"""The size limit of a file, because each one is built in memory first."""
_DAMAGE = (OSError, msgspec.DecodeError, KeyError, ValueError, RuntimeError, SafetensorError, CheckpointException)


class ShardedInnerState(StateKeeper):
    """Keeps the state for ranks that each have a part of the model. Every rank reads and writes its own shards."""

    def _restore(self) -> str:
        has_shards = self._ranks.broadcast(self._shards.exists())
        if not (has_shards or self._ranks.broadcast(self._file.exists())):
            return ""

        try:
            round_number = self._load_shards() if has_shards else self._load_whole()
        except UnusableError as cause:
            self._inner.state.clear()
            self._ranks.wait()
            if self._ranks.is_first:
                remove_saved_state(self._folder)
            return f"the inner optimizer begins anew, since its state on disk {cause}"
        return f"the inner optimizer resumes from round {round_number}"

    def _load_shards(self) -> int:
        """Load each rank's shards from a distributed checkpoint, and return the last round that they have seen."""
        folder = str(self._shards)
        try:
            metadata = _read_metadata(self._shards, self._usable_digests)
            tensors = self._tensors_to_load(folder)
            load_checkpoint(tensors, storage_reader=HuggingFaceStorageReader(folder), no_dist=self._ranks.count == 1)
        except _DAMAGE:
            raise UnusableError("is damaged") from None

        is_finite = all(bool(local(tensor).sum().isfinite()) for tensor in tensors.values())
        if self._ranks.any(condition=not is_finite):
            raise UnusableError("holds a NaN or an infinity")
        self._install({**tensors, **metadata.numbers})
        return metadata.round

    def _tensors_to_load(self, folder: str) -> dict[str, Tensor]:
        """Return a tensor to load into for each one in the checkpoint."""
        tensors: dict[str, Tensor] = {}
        for key, stored in HuggingFaceStorageReader(folder).read_metadata().state_dict_metadata.items():
            if not isinstance(stored, TensorStorageMetadata):
                continue
            parameter_name, state_name = split_key(key)
            parameter = self._named[parameter_name]
            # Allocated states are reused, because a device may have no memory for the state twice.
            allocated = self._inner.state.get(parameter, {}).get(state_name)
            tensors[key] = torch.zeros_like(parameter, requires_grad=False) if allocated is None else allocated
        return tensors

    def _install(self, states: Mapping[str, Any]) -> None:
        """Put loaded states into the optimizer."""
        fused_groups = [group for group in self._inner.param_groups if group.get("fused")]
        fused_ids = {id(parameter) for group in fused_groups for parameter in group["params"]}
        for key, value in states.items():
            parameter_name, state_name = split_key(key)
            parameter = self._named[parameter_name]
            if not isinstance(value, Tensor):  # AdamW's count of steps, stored as a number
                value = torch.tensor(float(value), device=parameter.device if id(parameter) in fused_ids else "cpu")
            self._inner.state.setdefault(parameter, {})[state_name] = value

    def _load_whole(self) -> int:
        """Load each rank's rows from the file of a whole state. If any rank fails, all raise UnusableError."""
        if not self._inner.state:
            make_states(self._inner)

        round_number = 0
        own_cause = b""
        try:
            round_number = load_whole(self._file, self._named, self._inner, self._usable_digests)
        except UnusableError as error:
            own_cause = str(error).encode()
        cause = max(self._ranks.gather(own_cause))  # empty only if no rank failed
        if cause:
            raise UnusableError(cause.decode())
        return round_number

    def save_if_due(self, round_number: int, steps: int, *, is_last: bool = False) -> str:
        began_s = process_s()
        if self._ranks.broadcast(not self._schedule.is_due(began_s, is_last=is_last)):
            return ""

        states = self._flat_states()
        tensors = {key: value for key, value in states.items() if isinstance(value, Tensor) and value.ndim}
        numbers = {key: float(value) for key, value in states.items() if key not in tensors}
        metadata = StateMetadata(made_with=self._digest, round=round_number, steps=steps, numbers=numbers)

        new_folder = self._shards.with_name(f"{SHARDS_FOLDER}.new")
        lack_of_space = ""
        if self._ranks.is_first:
            remove_tree(new_folder, ignore_errors=True)
            size_bytes = self._ranks.count * sum(local(tensor).nbytes for tensor in tensors.values())
            if shutil.disk_usage(self._folder).free < MIN_FREE * size_bytes:
                lack_of_space = f"the disk has no room for {MIN_FREE:g} times {size_bytes:,} bytes"

        try:
            if self._ranks.any(condition=bool(lack_of_space)):
                raise StateError(lack_of_space)
            writer = HuggingFaceStorageWriter(str(new_folder), _assign_files(tensors), save_distributed=True)
            save_checkpoint(tensors, storage_writer=writer)
            if self._ranks.is_first:
                replace_file(new_folder / _METADATA_FILE, [msgspec.json.encode(metadata)], mode=0o600)
                remove_saved_state(self._folder)
                rename_path(new_folder, self._shards)
        except (StateError, OSError, CheckpointException) as error:
            self._schedule.note_failed(process_s())
            return f"the inner optimizer's state was not kept for a restart: {_describe_save_error(error)}"
        self._schedule.note_saved(began_s, process_s())
        return ""


def load_from_parts(
    path: Path, named: Mapping[str, nn.Parameter], inner: torch.optim.Optimizer, digests: Collection[str]
) -> int:
    """Fill a whole model's allocated states, in any memory mode, from a sharded checkpoint, one parameter at a time.

    Returns:
        The last round that the state has seen.

    Raises:
        UnusableError: The checkpoint is damaged, or was made with none of `digests`.
    """
    try:
        metadata = _read_metadata(path, digests)
        noise = Noise("cpu")
        keys_by_parameter: dict[str, list[str]] = {}
        for key in HuggingFaceStorageReader(str(path)).read_metadata().state_dict_metadata:
            parameter_name, _ = split_key(key)
            keys_by_parameter.setdefault(parameter_name, []).append(key)

        for name, keys in keys_by_parameter.items():
            tensors = {key: torch.zeros(named[name].shape) for key in keys}
            with warnings.catch_warnings(action="ignore"):  # torch warns of what `no_dist` asks for
                load_checkpoint(tensors, storage_reader=HuggingFaceStorageReader(str(path)), no_dist=True)
            if not all(bool(tensor.sum().isfinite()) for tensor in tensors.values()):
                raise UnusableError("holds a NaN or an infinity")

            state: dict[str, Any] = {split_key(key)[1]: tensor for key, tensor in tensors.items()}
            state["step"] = metadata.numbers.get(f"{name}/step", 0)
            fill(inner.state[named[name]], sources_of(state), named[name], noise)
    except _DAMAGE:
        raise UnusableError("is damaged") from None
    return metadata.round


def _read_metadata(path: Path, digests: Collection[str]) -> StateMetadata:
    metadata = msgspec.json.decode((path / _METADATA_FILE).read_bytes(), type=StateMetadata)
    if metadata.made_with not in digests:
        raise UnusableError("was made with another model, other hyperparameters or other data")
    return metadata


def _describe_save_error(error: BaseException) -> str:
    if isinstance(error, CheckpointException):  # it wraps the error of each rank that failed
        error, _ = next(iter(error.failures.values()))
    return cause_of(error)


def _assign_files(tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """Return the number of the file that each tensor goes into."""
    file_numbers: dict[str, int] = {}
    number = 1
    file_bytes = 0
    for key, tensor in tensors.items():
        tensor_bytes = local(tensor).nbytes
        if file_numbers and file_bytes + tensor_bytes > _MAX_FILE_BYTES:
            number += 1
            file_bytes = 0
        file_bytes += tensor_bytes
        file_numbers[key] = number
    return file_numbers
