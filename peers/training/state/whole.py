"""Reads and writes the safetensors file with the inner optimizer's whole state, piece by piece.

The state is *whole* if one process has all of it, and *sharded* if FSDP divides it among several processes (ranks).
This module also defines `StateKeeper`, the base class for both cases, because both can resume from such a file.
"""

import json
import math
import struct
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from peers.models.mapped import DTYPE_NAMES, header_of
from peers.training.lean.rounding import Noise
from peers.training.state.files import (
    LEAN_SUFFIX,
    SHARDS_FOLDER,
    STATE_FILE,
    StateMetadata,
    UnusableError,
    age_s,
    remove_saved_state,
)
from peers.training.state.forms import Source, fill
from swarm.clock import process_s
from swarm.diloco.ranks import ALONE, Ranks
from swarm.errors import StateError
from swarm.platform.files import open_removable, read_at, read_into_at
from swarm.storage.save_schedule import SaveSchedule

_HEADER_LENGTH = struct.Struct("<Q")
_ELEMENTS_AT_ONCE = 2**22


def split_key(key: str) -> tuple[str, str]:
    """Split a stored key such as "lm_head.weight/exp_avg" into the parameter's name and the state's name."""
    parameter_name, _, state_name = key.rpartition("/")
    return parameter_name, state_name


def encode_state(tensors: dict[str, Tensor], metadata: StateMetadata) -> Iterator[memoryview]:
    """Yield the file's bytes in pieces, so that no second copy of the state is made."""
    header, starts = header_of(tensors, {"about": msgspec.json.encode(metadata).decode()})
    yield memoryview(header)
    for key in starts:
        for piece in tensors[key].detach().reshape(-1).split(_ELEMENTS_AT_ONCE):
            yield piece.cpu().contiguous().view(torch.uint8).numpy().data


def load_whole(
    path: Path, named: Mapping[str, nn.Parameter], inner: torch.optim.Optimizer, digests: Collection[str]
) -> int:
    """Fill an optimizer's allocated states from a file of any memory mode, and return the round that saved it.

    Args:
        digests: The values of `setup_digest` whose states may be used.

    Raises:
        UnusableError: The file is damaged or does not fit. Some states may already be overwritten.
    """
    try:
        # `safe_open` validates the header, on which `_file_sources` relies. A rollback may remove the file meanwhile.
        with safe_open(path, "pt", backend="pread") as validated, open_removable(path) as file:
            metadata = msgspec.json.decode(validated.metadata()["about"], type=StateMetadata)
            if metadata.made_with.removesuffix(LEAN_SUFFIX) not in digests:
                raise UnusableError("was made with another model, other hyperparameters or other data")

            states: dict[str, dict[str, Any]] = {}
            for key, value in (_file_sources(file.fileno()) | metadata.numbers).items():
                parameter_name, state_name = split_key(key)
                states.setdefault(parameter_name, {})[state_name] = value

            noise = Noise("cpu")
            for name, sources in states.items():
                fill(inner.state[named[name]], sources, named[name], noise)
    except SafetensorError, OSError, msgspec.DecodeError, KeyError, TypeError, ValueError, IndexError, RuntimeError:
        raise UnusableError("is damaged") from None
    return metadata.round


def _file_sources(fd: int) -> dict[str, Source]:
    """Return a source for each tensor of a validated file. Reading a NaN or an infinity raises UnusableError."""
    (header_bytes,) = _HEADER_LENGTH.unpack(read_at(fd, _HEADER_LENGTH.size, 0))
    header = json.loads(read_at(fd, header_bytes, _HEADER_LENGTH.size))
    del header["__metadata__"]
    data_offset = _HEADER_LENGTH.size + header_bytes
    dtypes = {name: dtype for dtype, name in DTYPE_NAMES.items()}

    def source(entry: dict[str, Any]) -> Source:
        shape = tuple(entry["shape"])
        dtype = dtypes[entry["dtype"]]
        tensor_offset = data_offset + entry["data_offsets"][0]

        def read(first: int, stop: int) -> Tensor:
            values = torch.empty(min(stop, math.prod(shape)) - first, dtype=dtype)
            read_into_at(fd, values.view(torch.uint8).numpy().data, tensor_offset + first * dtype.itemsize)
            if values.is_floating_point() and not bool(values.isfinite().all()):
                raise UnusableError("holds a NaN or an infinity")
            return values

        return Source(shape, dtype, read)

    return {key: source(entry) for key, entry in header.items()}


class StateKeeper(ABC):
    """Keeps one optimizer's state on disk over restarts. All ranks make the same calls."""

    def __init__(
        self,
        folder: Path,
        model: nn.Module,
        inner: torch.optim.Optimizer,
        digest: str,
        ranks: Ranks = ALONE,
        pause_s: float = 0.0,
        convertible_digests: Sequence[str] = (),
    ) -> None:
        """Load the state that an earlier trainer left, if it fits.

        Args:
            folder: The trainer's scratch folder.
            digest: This trainer's `setup_digest`.
            pause_s: The minimum time between two saves.
            convertible_digests: The digests of the same set-up with other kinds of states, which are converted.

        Raises:
            StateError: An unusable state cannot be removed.
        """
        self._folder = folder
        self._file = folder / STATE_FILE
        self._shards = folder / SHARDS_FOLDER
        self._named = dict(model.named_parameters())
        self._inner = inner
        self._digest = digest
        self._usable_digests = (digest, *convertible_digests)
        self._ranks = ranks
        self.start_message = self._restore()
        """A sentence on what became of the saved state. It is empty if there was none."""
        self._schedule = SaveSchedule(pause_s, process_s(), age_s(folder))

    def _flat_states(self) -> dict[str, Any]:
        """Return all of the optimizer's states, with keys of the form "parameter/state"."""
        states: dict[str, Any] = {}
        for parameter_name, parameter in self._named.items():
            for state_name, value in self._inner.state.get(parameter, {}).items():
                states[f"{parameter_name}/{state_name}"] = value
        return states

    def remove_if_reset(self) -> str:
        """Remove the saved state if the optimizer has discarded its own. Return a sentence on a failure, or ""."""
        if self._inner.state or not self._ranks.is_first:
            return ""
        try:
            remove_saved_state(self._folder)
        except StateError as error:
            return f"the inner optimizer's discarded state is still on disk: {error}"
        return ""

    @abstractmethod
    def _restore(self) -> str:
        """Load the saved state or remove an unusable one, and return the `start_message`."""

    @abstractmethod
    def save_if_due(self, round_number: int, steps: int, *, is_last: bool = False) -> str:
        """Save the state if that is due. Return a sentence on the failure if it failed, and "" otherwise."""
