"""Copies tensors between host memory and a device, while the device computes.

A device copies asynchronously only to and from pinned memory. Many hosts cannot pin a whole model, so tensors pass
through a ring of pinned blocks, with one ring and one stream for each direction. Without pinned memory, copies block.

Before it copies, a stream waits for the queued kernels. They may still be using the memory that an upload was given,
or may not yet have written what a download reads.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from peers.machine.device import cause_of

_BLOCKS = 16
# These are powers of two, because torch's pinned allocator would round up to one.
_MIN_BLOCK_BYTES = 2**12
_MAX_BLOCK_BYTES = 2**25
_ALIGNED_BYTES = 256


@dataclass(frozen=True)
class Upload:
    """An upload of tensors to the device, which may still be under way."""

    _tensors: list[Tensor]
    _done: Any = None

    def wait(self) -> list[Tensor]:
        """Return the tensors on the device. Kernels queued from now on wait for the copy, but the host does not."""
        if self._done is not None:
            self._done.wait()
        return self._tensors


class Prefetcher:
    """Keeps one upload running ahead of the one that is in use."""

    def __init__(self, uploads: Iterator[Upload]) -> None:
        self._uploads = uploads
        self._next = next(uploads, None)

    def take(self) -> list[Tensor]:
        """Return the next tensors and start another upload. Drop the previous ones first, or the device holds three."""
        assert self._next is not None
        tensors = self._next.wait()
        self._next = next(self._uploads, None)
        return tensors


class DeviceCopier:
    """Uploads tensors to one device and downloads them, asynchronously where the device allows that."""

    def __init__(self, kind: str, typical_bytes: int) -> None:
        """Allocate the pinned rings for a kind of device.

        Args:
            typical_bytes: The size of a typical upload. The host stages that much without waiting, up to 512 MiB.
        """
        self.kind = kind
        self.refusal = ""
        """The reason why pinned memory was refused, if it was."""
        self._upload_ring: _Ring | None = None
        self._download_ring: _Ring | None = None
        self._pending_targets: dict[int, Tensor] = {}
        """The host tensors of unfinished downloads, by id. Holding them keeps a new tensor from reusing such an id."""

        device_module: Any = torch.get_device_module(kind)
        if kind == "cpu" or not hasattr(device_module, "Stream"):
            return

        next_power_of_two = 1 << (typical_bytes // _BLOCKS).bit_length()
        block_bytes = min(max(next_power_of_two, _MIN_BLOCK_BYTES), _MAX_BLOCK_BYTES)
        try:
            upload_ring = _Ring(device_module, block_bytes)
            download_ring = _Ring(device_module, block_bytes)
        except RuntimeError as error:
            self.refusal = cause_of(error)
            return
        self._upload_ring = upload_ring
        self._download_ring = download_ring

    def upload(self, sources: Sequence[Tensor]) -> Upload:
        """Start to copy contiguous host tensors to the device. The caller may change them as soon as this returns."""
        ring = self._upload_ring
        if ring is None:
            return Upload([source.detach().to(self.kind, copy=True) for source in sources])
        if any(id(source) in self._pending_targets for source in sources):
            self.finish()

        targets = [torch.empty(source.shape, dtype=source.dtype, device=self.kind) for source in sources]
        with ring.after_kernels():
            for source, target in zip(sources, targets, strict=True):
                for part, staged in ring.pieces(source):
                    staged.copy_(source.detach().view(-1)[part])
                    target.view(-1)[part].copy_(staged, non_blocking=True)
                    ring.track_copy(lambda: None)
        return Upload(targets, ring.stream.record_event())

    def download(self, source: Tensor, target: Tensor) -> None:
        """Start to copy a device tensor into a contiguous host tensor of its type, which is complete after `finish`."""
        ring = self._download_ring
        if ring is None:
            target.copy_(source)
            return

        source = source.contiguous()
        self._pending_targets[id(target)] = target
        with ring.after_kernels():
            for part, staged in ring.pieces(source):
                staged.copy_(source.view(-1)[part], non_blocking=True)
                ring.track_copy(partial(_unstage, staged, target.view(-1)[part], source))

    def finish(self) -> None:
        """Wait for all copies. Call it after a failure too, before the device's memory is used again."""
        for ring in (self._upload_ring, self._download_ring):
            if ring is not None:
                ring.drain()
        self._pending_targets.clear()


def _unstage(staged: Tensor, target: Tensor, _source: Tensor) -> None:
    """Copy a downloaded piece from pinned memory to its target.

    `_source` is passed only to keep it alive. Otherwise a kernel could get its memory while the copy still reads it.
    """
    target.copy_(staged)


class _Ring:
    """A ring of pinned blocks that are used in turn, and the stream that copies through them."""

    def __init__(self, device_module: Any, block_bytes: int) -> None:
        self._device_module = device_module
        self._blocks = [torch.empty(block_bytes, dtype=torch.uint8).pin_memory() for _ in range(_BLOCKS)]
        self.stream = device_module.Stream()
        self._block = 0
        self._used_bytes = 0
        self._copies: deque[tuple[int, Any, Callable[[], None]]] = deque()
        """For each copy under way: its block, its event, and what the host does afterwards."""

    def after_kernels(self) -> Any:
        """Return a context in which copies run on this ring's stream, after all kernels queued so far."""
        self.stream.wait_stream(self._device_module.current_stream())
        return self._device_module.stream(self.stream)

    def pieces(self, tensor: Tensor) -> Iterator[tuple[slice, Tensor]]:
        """Yield slices of the flattened tensor, each with pinned memory of its size. Call `track_copy` after each."""
        first = 0
        while first < tensor.numel():
            if self._used_bytes >= len(self._blocks[self._block]):
                self._block = (self._block + 1) % _BLOCKS
                self._used_bytes = 0
                self.drain(self._block)

            free = self._blocks[self._block][self._used_bytes :]
            remaining_bytes = (tensor.numel() - first) * tensor.element_size()
            staged = free[:remaining_bytes].view(tensor.dtype)
            self._used_bytes += math.ceil(staged.nbytes / _ALIGNED_BYTES) * _ALIGNED_BYTES
            yield slice(first, first + len(staged)), staged
            first += len(staged)

    def track_copy(self, afterwards: Callable[[], None]) -> None:
        """Record an event for the copy that was just queued. `drain` calls `afterwards` once the copy has ended."""
        self._copies.append((self._block, self.stream.record_event(), afterwards))

    def drain(self, block: int | None = None) -> None:
        """Complete the copies through `block`, which must be the oldest one, or by default all copies."""
        while self._copies:
            oldest_block, event, afterwards = self._copies[0]
            if block is not None and oldest_block != block:
                return
            self._copies.popleft()
            event.synchronize()
            afterwards()
