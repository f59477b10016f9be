"""Copies tensors between an accelerator and host memory, overlapping each transfer with the host's own copying.

An accelerator reads and writes pinned memory asynchronously, but a run's vectors are in shared memory, which is not
pinned. Each piece therefore passes through one of two pinned staging buffers, so that the transfer of one piece
overlaps with the host's copy of another. If memory cannot be pinned, nothing overlaps.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor

TensorPairs = Iterable[tuple[Tensor, Tensor]]
"""Pairs of a contiguous tensor on a device, and a float32 tensor of as many elements in host memory."""
PIECE_ELEMENTS = 2**24
"""The default size of a transfer in `download` and `upload`, which is 64 MiB in float32."""


def download(pairs: TensorPairs, piece_elements: int = PIECE_ELEMENTS) -> None:
    """Copy the first tensor of each pair from its device into the second, and wait until all have arrived."""
    for on_device, on_host, buffer in _staged_pieces(pairs, piece_elements):
        buffer.elements[: len(on_device)].copy_(on_device, non_blocking=True)
        buffer.mark_started(destination=on_host)


def upload(pairs: TensorPairs, piece_elements: int = PIECE_ELEMENTS) -> None:
    """Copy the second tensor of each pair into the first on its device, and wait until all have arrived."""
    for on_device, on_host, buffer in _staged_pieces(pairs, piece_elements):
        buffer.elements[: len(on_host)].copy_(on_host)
        on_device.copy_(buffer.elements[: len(on_host)], non_blocking=True)
        buffer.mark_started(destination=None)


class _StagingBuffer:
    """Pinned memory for one piece in transit. The device owns it from `mark_started` until `drain` returns."""

    def __init__(self, device: torch.device, elements: int) -> None:
        self._event: Any = None if device.type == "cpu" else torch.Event(device.type)
        self._destination: Tensor | None = None
        try:
            self.elements = torch.empty(elements, pin_memory=device.type not in ("cpu", "mps"))
        except RuntimeError:
            self.elements = torch.empty(elements)

    def mark_started(self, destination: Tensor | None) -> None:
        """Note that a transfer has started. For a download, `destination` is where `drain` puts the elements."""
        self._destination = destination
        if self._event is not None:
            self._event.record()

    def drain(self) -> None:
        """Wait for the running transfer, and copy a downloaded piece to its destination."""
        if self._event is not None:
            self._event.synchronize()
        if self._destination is not None:
            self._destination.copy_(self.elements[: len(self._destination)])
            self._destination = None


def _staged_pieces(pairs: TensorPairs, piece_elements: int) -> Iterator[tuple[Tensor, Tensor, _StagingBuffer]]:
    """Yield matching flat pieces of each pair with a free staging buffer, and finally wait for the last transfers."""
    buffers: list[_StagingBuffer] = []
    for device_tensor, host_tensor in pairs:
        device_pieces = device_tensor.view(-1).split(piece_elements)
        host_pieces = host_tensor.view(-1).split(piece_elements)
        for on_device, on_host in zip(device_pieces, host_pieces, strict=True):
            if not buffers:
                buffers = [_StagingBuffer(on_device.device, piece_elements) for _ in range(2)]
            buffers[0].drain()
            yield on_device, on_host, buffers[0]
            buffers.reverse()
    for buffer in buffers:
        buffer.drain()
