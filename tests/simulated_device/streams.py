"""The simulated streams. Kernels run at once, on the first stream; copies end as late as a GPU may end them."""

from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import ClassVar
from weakref import WeakSet

import torch

_Work = deque[tuple[int, Callable[[], object]]]


class Stream(torch.cpu.Stream):
    """A queue of copies."""

    every: ClassVar["WeakSet[Stream]"] = WeakSet()
    current: ClassVar["Stream"]
    # FSDP in torch 2.16 passes these to an operator that does nothing.
    stream_id = device_index = device_type = 0

    def __init__(self, *_: object, **__: object) -> None:
        self.issued = 0
        """The number of non-blocking copies so far."""
        self.kernels = 0
        """The kernels that come before this stream's next copy: all for the first stream, else those waited for."""
        self._for_kernels: _Work = deque()
        self._for_host: _Work = deque()
        self.every.add(self)

    def issue(self, for_host: Callable[[], object], for_kernels: Callable[[], object] = lambda: None) -> None:
        """Queues the end of a copy: what the host sees once it has waited, and what kernels see once they have."""
        self.issued += 1
        self._for_host.append((self.issued, for_host))
        self._for_kernels.append((self.issued, for_kernels))

    def show_to_kernels(self, up_to: int) -> None:
        _do(self._for_kernels, up_to)

    def show_to_host(self, up_to: int) -> None:
        _do(self._for_kernels, up_to)
        _do(self._for_host, up_to)

    def synchronize(self) -> None:
        self.show_to_host(self.issued)

    def record_event(self) -> "Event":
        event = Event()
        event.record(self)
        return event

    def wait_event(self, event: "Event") -> None:
        event.wait(self)

    def wait_stream(self, stream: "Stream") -> None:
        self.wait_event(stream.record_event())


class Event:
    """A place in a stream."""

    def __init__(self, *_: object, **__: object) -> None:
        self._stream = FIRST
        self._issued = 0
        self._kernels = 0

    def record(self, stream: object = None) -> None:
        self._stream = _ours(stream)
        self._issued, self._kernels = self._stream.issued, self._stream.kernels

    def synchronize(self) -> None:
        self._stream.show_to_host(self._issued)

    def wait(self, stream: object = None) -> None:
        waiting = _ours(stream)
        waiting.kernels = max(waiting.kernels, self._kernels)
        if waiting is FIRST:
            self._stream.show_to_kernels(self._issued)


@contextmanager
def using(stream: Stream | None) -> Generator[None]:
    before, Stream.current = Stream.current, stream or Stream.current
    try:
        yield
    finally:
        Stream.current = before


def synchronize_all() -> None:
    for stream in list(Stream.every):
        stream.synchronize()


def next_kernel() -> int:
    """Counts a kernel, and returns its number."""
    FIRST.kernels += 1
    return FIRST.kernels


def _ours(stream: object) -> Stream:
    return stream if isinstance(stream, Stream) else Stream.current


def _do(work: _Work, up_to: int) -> None:
    while work and work[0][0] <= up_to:
        work.popleft()[1]()


FIRST = Stream.current = Stream()
