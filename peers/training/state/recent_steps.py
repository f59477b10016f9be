"""Keeps the mean of a peer's recent inner steps in an adapter run, for `tapestry build auto`.

Averaging gives a peer's update only a share of its weight, so the Shared Base has learnt less from the peer's text than
training alone would have. A build wins that back by repeating the mean step, which takes no pass over the text.

The file is safetensors, in the trainer's scratch folder. Like the optimizer's state, it is bound to the data files that
it was made with, and it never leaves the machine. It is read and written in chunks, so it takes no memory in between.

Shapes: N elements of the adapter, F of the fragment that a round averages, n of a chunk.
"""

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from safetensors import SafetensorError, safe_open

from peers.models.mapped import header_of
from peers.training.state.files import RECENT_STEPS_FILE
from swarm.platform.files import remove_file
from swarm.storage.disk import replace_file
from swarm.vector.grid import Fragments, Readable, Vector

_MEMORY_STEPS = 100
"""A step's weight falls by a factor of e in this many further steps, because old steps no longer suit the model."""
_TENSOR_NAME = "mean_step"


class _Metadata(msgspec.Struct, frozen=True, kw_only=True):
    made_with: str
    """The `setup_digest` of the trainer that wrote the file."""
    steps: tuple[float, ...]


@dataclass(frozen=True)
class RecentSteps:
    """The content of the file."""

    mean_N: Any
    """The weighted mean of the steps, which is read in slices. Like an update, it is subtracted from the weights."""
    steps: tuple[float, ...]
    """The sum of the steps' weights, for each fragment."""


def read_recent_steps(path: Path, fragments: Fragments, digests: Collection[str]) -> RecentSteps | None:
    """Open a file that was made with one of these `setup_digest`s, or return None if it is missing or unusable."""
    try:
        file: Any = safe_open(path, "np")
        metadata = msgspec.json.decode(file.metadata()["about"], type=_Metadata)
        mean_N = file.get_slice(_TENSOR_NAME)
    except SafetensorError, OSError, msgspec.DecodeError, KeyError, TypeError:
        return None

    has_shape = mean_N.get_shape() == [fragments.whole.elements] and mean_N.get_dtype() == "F32"
    has_steps = len(metadata.steps) == fragments.count and min(metadata.steps) >= 0
    if metadata.made_with not in digests or not has_shape or not has_steps:
        return None
    return RecentSteps(mean_N, metadata.steps)


class RecentStepsWriter:
    """Adds each of a trainer's updates to the file."""

    def __init__(self, folder: Path, fragments: Fragments, digests: Sequence[str]) -> None:
        """Continue a file that has one of these `setup_digest`s, of which the first is this trainer's."""
        self._path = folder / RECENT_STEPS_FILE
        self._fragments = fragments
        self._digests = digests
        self._last_round = 0
        for half_written in folder.glob(f"{RECENT_STEPS_FILE}.*.new"):
            remove_file(half_written)

    def add(self, round_number: int, update_F: Readable, steps: int) -> None:
        """Add a round's update, which has so many steps. Raises StateError."""
        if not steps:
            return
        # A rollback removes the file while the trainer runs, but a write that was under way may have put it back.
        has_gone_back = round_number < self._last_round
        self._last_round = round_number
        earlier = None if has_gone_back else read_recent_steps(self._path, self._fragments, self._digests)
        fragment = self._fragments.of_round(round_number)
        all_steps = [0.0] * self._fragments.count if earlier is None else list(earlier.steps)
        remembered_steps = all_steps[fragment] * math.exp(-steps / _MEMORY_STEPS)
        all_steps[fragment] = remembered_steps + steps

        def chunk_of_mean(chunk: int) -> Vector:
            grid = self._fragments.whole
            mean_n = np.zeros(grid.length(chunk), np.float32) if earlier is None else earlier.mean_N[grid.bounds(chunk)]
            fragment_of_chunk, chunk_in_fragment = self._fragments.locate(chunk)
            if fragment_of_chunk != fragment:
                return mean_n
            update_n = update_F[self._fragments.grid(fragment).bounds(chunk_in_fragment)]
            sum_n = np.float32(remembered_steps) * mean_n + update_n
            # A round that diverged must not spoil the mean for ever.
            return np.nan_to_num(sum_n / np.float32(all_steps[fragment]), posinf=0.0, neginf=0.0)

        def encode() -> Iterator[memoryview]:
            nonlocal earlier
            metadata = _Metadata(made_with=self._digests[0], steps=tuple(all_steps))
            layout = {_TENSOR_NAME: torch.empty(self._fragments.whole.elements, dtype=torch.float32, device="meta")}
            header, _ = header_of(layout, {"about": msgspec.json.encode(metadata).decode()})
            yield memoryview(header)
            for chunk in range(self._fragments.whole.chunks):
                yield chunk_of_mean(chunk).view(np.uint8).data
            earlier = None  # Windows cannot replace the file while it is mapped.

        replace_file(self._path, encode(), mode=0o600)
