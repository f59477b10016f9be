"""Cuts tensors into pieces of bounded size, and brings each to the device that computes.

Tensors that lie there already are worked on in place. Others are uploaded one piece ahead and downloaded one piece
behind, each way on a stream of its own. Only pinned host memory is copied while the device computes.

Shapes: B blocks of K values (moments.py).
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import nullcontext
from typing import Any, NamedTuple

import torch
from torch import Tensor

from peers.machine.accelerator import Device
from peers.machine.device import wait_for

CPU_ELEMENTS = 2**16
"""Of a piece on a processor: its float32 copies stay in the cache."""
MOST_ELEMENTS = 2**23
"""Of a piece on an accelerator: a kernel then takes much longer than its launch."""
SCRATCH_BYTES = 48
"""For each element of a piece: its float32 copies, the noise, and the pieces on their way."""
_SHARE_OF_MEMORY = 1 / 16


def piece_elements(device: Device) -> int:
    if device.kind == "cpu":
        return CPU_ELEMENTS
    return min(MOST_ELEMENTS, int(_SHARE_OF_MEMORY * device.memory_bytes / SCRATCH_BYTES))


def parts(blocks_BK: Tensor, elements: int) -> Iterator[slice]:
    """Runs of blocks with at most so many elements, or single blocks."""
    count = max(1, elements // blocks_BK.shape[1])
    return (slice(first, first + count) for first in range(0, len(blocks_BK), count))


class Piece(NamedTuple):
    """Work on some tensors."""

    work: Callable[..., object]
    """Gets the tensors on the device: first those that it reads, then those that it changes."""
    read: Sequence[Tensor]
    changed: Sequence[Tensor] = ()


def work_through(pieces: Iterable[Piece], device: Device) -> None:
    """Does the work of all pieces in turn. If one fails, those before it are done. No tensor may be in two pieces."""
    copies: _Copies | None = None
    try:
        for piece in pieces:
            if copies is None and all(each.device.type == device.kind for each in (*piece.read, *piece.changed)):
                piece.work(*piece.read, *piece.changed)
            else:
                copies = copies or _Copies(device.kind)
                copies.advance(piece)
        if copies is not None:
            copies.advance(None)
    finally:
        if copies is not None:
            wait_for(device)  # the host may read what was downloaded, and the copies may be freed


class _Uploaded(NamedTuple):
    piece: Piece
    tensors: list[Tensor]
    arrived: Any
    """An event; None on a device without streams."""


class _Copies:
    """The pieces on their way. Their memory is the computing stream's, and is freed only after it has waited."""

    def __init__(self, kind: str) -> None:
        self._kind = kind
        self._module: Any = torch.get_device_module(kind)
        has_streams = hasattr(self._module, "Stream")
        self._up, self._down = (self._module.Stream() if has_streams else None for _ in range(2))
        self._ahead: _Uploaded | None = None
        self._held: list[_Uploaded | None] = []

    def advance(self, following: Piece | None) -> None:
        """Begins to upload the following piece, computes the present one, and begins to download it."""
        present, self._ahead = self._ahead, None
        self._held.append(present)
        if following is not None:
            self._ahead = self._upload(following)
        if present is None:
            return
        if present.arrived is not None:
            present.arrived.synchronize()  # the device has the piece before it to compute meanwhile
        present.piece.work(*present.tensors)
        if self._down is not None:
            self._module.current_stream().wait_stream(self._down)
        self._held = [present]
        with self._after_computing(self._down):
            for home, copy in zip(present.piece.changed, present.tensors[len(present.piece.read) :], strict=True):
                home.copy_(copy, non_blocking=self._down is not None)

    def _upload(self, piece: Piece) -> _Uploaded:
        homes = (*piece.read, *piece.changed)
        tensors = [torch.empty(each.shape, dtype=each.dtype, device=self._kind) for each in homes]
        arrived = None if self._up is None else self._module.Event()
        with self._after_computing(self._up):
            for home, copy in zip(homes, tensors, strict=True):
                copy.copy_(home, non_blocking=arrived is not None)
            if arrived is not None:
                arrived.record(self._up)
        return _Uploaded(piece, tensors, arrived)

    def _after_computing(self, stream: Any) -> Any:
        """The context of a stream that first waits for all kernels so far."""
        if stream is None:
            return nullcontext()
        stream.wait_stream(self._module.current_stream())
        return self._module.stream(stream)
