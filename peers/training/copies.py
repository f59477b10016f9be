"""Copies tensors between host memory and a device, while the device computes.

A device copies by itself only to and from pinned memory. Many hosts cannot pin a whole model, so tensors pass through
a ring of pinned blocks, one ring and one stream for each direction. Without pinned memory, copies block instead.

A stream first waits for the kernels that are queued. They may still use the memory that an upload was given, or not
yet have written what a download reads.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from peers.machine.device import cause_of

_BLOCKS = 16
_MIN_BLOCK_BYTES, _MAX_BLOCK_BYTES = 2**12, 2**25
"""Powers of two, to which torch's pinned allocator would round up."""
_ALIGNED_BYTES = 256


@dataclass(frozen=True)
class Upload:
    """Tensors on their way to the device."""

    _tensors: list[Tensor]
    _done: Any = None

    def wait(self) -> list[Tensor]:
        """The tensors. Kernels that are queued from now on wait for them; the host does not."""
        if self._done is not None:
            self._done.wait()
        return self._tensors


class Prefetcher:
    """Keeps one upload ahead of those that are in use."""

    def __init__(self, uploads: Iterator[Upload]) -> None:
        self._uploads = uploads
        self._next = next(uploads, None)

    def take(self) -> list[Tensor]:
        """The next tensors. Drop the ones before first, or the device holds three uploads."""
        assert self._next is not None
        tensors = self._next.wait()
        self._next = next(self._uploads, None)
        return tensors


class DeviceCopier:
    """One device's copies."""

    def __init__(self, kind: str, usual_bytes: int) -> None:
        """`usual_bytes` is the size of one upload: the host stages that much without waiting, up to 512 MiB."""
        self.kind = kind
        self.refusal = ""
        """The cause, if pinned memory was refused."""
        self._up = self._down = None
        self._awaited: dict[int, Tensor] = {}
        """The host tensors whose downloads may not have ended, by id. Held, or a new tensor could get such an id."""
        module: Any = torch.get_device_module(kind)
        if kind == "cpu" or not hasattr(module, "Stream"):
            return
        block_bytes = min(max(1 << (usual_bytes // _BLOCKS).bit_length(), _MIN_BLOCK_BYTES), _MAX_BLOCK_BYTES)
        try:
            self._up, self._down = _Ring(module, block_bytes), _Ring(module, block_bytes)
        except RuntimeError as error:
            self.refusal = cause_of(error)

    def upload(self, sources: Sequence[Tensor]) -> Upload:
        """Begins to copy contiguous host tensors. They may change at once."""
        if self._up is None:
            return Upload([each.detach().to(self.kind, copy=True) for each in sources])
        if any(id(each) in self._awaited for each in sources):
            self.finish()
        targets = [torch.empty(each.shape, dtype=each.dtype, device=self.kind) for each in sources]
        with self._up.after_kernels():
            for source, target in zip(sources, targets, strict=True):
                for part, staged in self._up.pieces(source):
                    staged.copy_(source.detach().view(-1)[part])
                    target.view(-1)[part].copy_(staged, non_blocking=True)
                    self._up.note(lambda: None)
        return Upload(targets, self._up.stream.record_event())

    def download(self, source: Tensor, target: Tensor) -> None:
        """Begins to copy a device tensor into a contiguous host tensor of its type, which is whole after `finish`."""
        if self._down is None:
            target.copy_(source)
            return
        source = source.contiguous()
        self._awaited[id(target)] = target
        with self._down.after_kernels():
            for part, staged in self._down.pieces(source):
                staged.copy_(source.view(-1)[part], non_blocking=True)
                self._down.note(partial(_unstage, staged, target.view(-1)[part], source))

    def finish(self) -> None:
        """Waits for all copies. Call it also after a failure, before the device's memory is used again."""
        for ring in filter(None, (self._up, self._down)):
            ring.drain()
        self._awaited.clear()


def _unstage(staged: Tensor, target: Tensor, _source: Tensor) -> None:
    """Holds the source, or the allocator would hand its memory to a kernel while the copy still reads it."""
    target.copy_(staged)


class _Ring:
    """Pinned blocks that are used in turn, and the stream that copies through them."""

    def __init__(self, module: Any, block_bytes: int) -> None:
        self._module = module
        self._blocks = [torch.empty(block_bytes, dtype=torch.uint8).pin_memory() for _ in range(_BLOCKS)]
        self.stream = module.Stream()
        self._block, self._used_bytes = 0, 0
        self._copies: deque[tuple[int, Any, Callable[[], None]]] = deque()
        """For each copy under way: its block, its event, and what the host does afterwards."""

    def after_kernels(self) -> Any:
        """The context in which to copy."""
        self.stream.wait_stream(self._module.current_stream())
        return self._module.stream(self.stream)

    def pieces(self, tensor: Tensor) -> Iterator[tuple[slice, Tensor]]:
        """Parts of the flattened tensor, each with free pinned memory of its size. `note` each before the next."""
        first, size = 0, tensor.element_size()
        while first < tensor.numel():
            if self._used_bytes >= len(self._blocks[self._block]):
                self._block, self._used_bytes = (self._block + 1) % _BLOCKS, 0
                self.drain(self._block)
            staged = self._blocks[self._block][self._used_bytes :][: (tensor.numel() - first) * size].view(tensor.dtype)
            self._used_bytes += -(-staged.nbytes // _ALIGNED_BYTES) * _ALIGNED_BYTES
            yield slice(first, first + len(staged)), staged
            first += len(staged)

    def note(self, afterwards: Callable[[], None]) -> None:
        """Marks the end of the copy that was just queued."""
        self._copies.append((self._block, self.stream.record_event(), afterwards))

    def drain(self, block: int | None = None) -> None:
        """Ends the copies through the oldest block, or through all."""
        while self._copies and block in (None, self._copies[0][0]):
            _, event, afterwards = self._copies.popleft()
            event.synchronize()
            afterwards()
