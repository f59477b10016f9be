"""Reads and writes a file with the inner optimizer's whole state, piece by piece. Its format is safetensors.

Both kinds of `StateKeeper`, for whole models and for shards, can go on from such a file.
"""

import json
import math
import os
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
    SaveSchedule,
    StateMetadata,
    UnusableError,
    age_s,
)
from peers.training.state.forms import Source, fill
from swarm.clock import process_s
from swarm.diloco.ranks import ALONE, Ranks

_LENGTH = struct.Struct("<Q")
_ELEMENTS_AT_ONCE = 2**22


def encode_state(tensors: dict[str, Tensor], about: StateMetadata) -> Iterator[memoryview]:
    """The file in pieces, so that no second copy of the state is made."""
    header, starts = header_of(tensors, {"about": msgspec.json.encode(about).decode()})
    yield memoryview(header)
    for key in starts:
        for piece in tensors[key].detach().reshape(-1).split(_ELEMENTS_AT_ONCE):
            yield piece.cpu().contiguous().view(torch.uint8).numpy().data


def load_whole(
    path: Path, named: Mapping[str, nn.Parameter], inner: torch.optim.Optimizer, marks: Collection[str]
) -> int:
    """Fills an optimizer's allocated states from a file of any mode. Returns the last round that the state has seen.

    Args:
        marks: digests of the function `made_with` that fit.

    Raises:
        UnusableError: some states may be overwritten.
    """
    try:
        with safe_open(path, "pt", backend="pread") as checked, path.open("rb") as file:
            about = msgspec.json.decode(checked.metadata()["about"], type=StateMetadata)
            if about.made_with.removesuffix(LEAN_SUFFIX) not in marks:
                raise UnusableError("was made with another model, recipe or data")
            states: dict[str, dict[str, Any]] = {}
            for key, value in (_sources(file.fileno()) | about.numbers).items():
                name, _, part = key.rpartition("/")
                states.setdefault(name, {})[part] = value
            noise = Noise("cpu")
            for name, sources in states.items():
                fill(inner.state[named[name]], sources, named[name], noise)
    except (SafetensorError, OSError, msgspec.DecodeError, KeyError, TypeError, ValueError, IndexError, RuntimeError):
        raise UnusableError("is damaged") from None
    return about.round


def _sources(fd: int) -> dict[str, Source]:
    """The tensors of a checked file. Reading one raises UnusableError for a NaN."""
    (length,) = _LENGTH.unpack(os.pread(fd, _LENGTH.size, 0))
    header = json.loads(os.pread(fd, length, _LENGTH.size))
    dtypes = {name: each for each, name in DTYPE_NAMES.items()}
    del header["__metadata__"]

    def source(shape: list[int], dtype: torch.dtype, begin: int) -> Source:
        def read(first: int, stop: int) -> Tensor:
            values = torch.empty(min(stop, math.prod(shape)) - first, dtype=dtype)
            os.preadv(
                fd, [values.view(torch.uint8).numpy().data], _LENGTH.size + length + begin + first * dtype.itemsize
            )
            if values.is_floating_point() and not bool(values.isfinite().all()):
                raise UnusableError("holds a NaN or an infinity")
            return values

        return Source(tuple(shape), dtype, read)

    return {key: source(each["shape"], dtypes[each["dtype"]], each["data_offsets"][0]) for key, each in header.items()}


class StateKeeper(ABC):
    """Keeps one optimizer's state on disk over restarts."""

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
            ranks: all of them make the same calls.
            pause_s: the least time between two saves.
            alike: the digests for other kinds of states, which are converted.

        Raises:
            StateError: the disk refuses.
        """
        self._folder, self._whole, self._parts = folder, folder / STATE_FILE, folder / SHARDS_FOLDER
        self._named = dict(model.named_parameters())
        self._inner = inner
        self._made_with = made_with
        self._marks = (made_with, *alike)
        self._ranks = ranks
        self.start_message = self._take_up()
        """The optimizer's first state, in words; empty if new."""
        self._saves = SaveSchedule(pause_s, process_s(), age_s(folder))

    def _held(self) -> dict[str, Any]:
        """All states by "parameter/state"."""
        states = ((name, self._inner.state.get(parameter, {})) for name, parameter in self._named.items())
        return {f"{name}/{key}": value for name, state in states for key, value in state.items()}

    @abstractmethod
    def _take_up(self) -> str: ...

    @abstractmethod
    def keep(self, round_number: int, steps: int, *, is_last: bool = False) -> str:
        """Writes the state if it is due. Returns the reason if that failed, and "" otherwise."""
