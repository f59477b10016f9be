"""Simulates a GPU's streams and events, so that tests notice code that forgets to wait for a copy.

Kernels run at once, and always on the first stream. A non-blocking copy, however, takes effect as late as a GPU may
let it: for kernels once the first stream has waited for it, and for the host once that has synchronised.
"""

from collections import deque
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import ClassVar
from weakref import WeakSet

import torch

_Work = deque[tuple[int, Callable[[], object]]]
"""Pending effects of copies, each with the number of its copy."""


class Stream(torch.cpu.Stream):
    """A queue of non-blocking copies, which are numbered from 1."""

    every: ClassVar[WeakSet[Stream]] = WeakSet()
    """All streams that exist."""
    current: ClassVar[Stream]
    # FSDP in torch 2.16 passes these to an operator that does nothing.
    stream_id = device_index = device_type = 0

    def __init__(self, *_: object, **__: object) -> None:
        self.issued = 0
        """The number of non-blocking copies so far."""
        self.kernels = 0
        """The kernels that end before this stream's next copy: all on the first stream, else those waited for."""
        self._for_kernels: _Work = deque()
        self._for_host: _Work = deque()
        self.every.add(self)

    def issue(self, for_host: Callable[[], object], for_kernels: Callable[[], object] = lambda: None) -> None:
        """Queue a copy as its effects for the host and for kernels, which each sees only after waiting."""
        self.issued += 1
        self._for_host.append((self.issued, for_host))
        self._for_kernels.append((self.issued, for_kernels))

    def show_to_kernels(self, up_to: int) -> None:
        """Let the copies up to this number take effect for kernels."""
        _run_pending(self._for_kernels, up_to)

    def show_to_host(self, up_to: int) -> None:
        """Let the copies up to this number take effect for kernels and for the host."""
        _run_pending(self._for_kernels, up_to)
        _run_pending(self._for_host, up_to)

    def synchronize(self) -> None:
        self.show_to_host(self.issued)

    def record_event(self) -> Event:
        event = Event()
        event.record(self)
        return event

    def wait_event(self, event: Event) -> None:
        event.wait(self)

    def wait_stream(self, stream: Stream) -> None:
        self.wait_event(stream.record_event())


class Event:
    """A position in a stream, for which the host or another stream can wait."""

    def __init__(self, *_: object, **__: object) -> None:
        self._stream = FIRST
        self._issued = 0
        self._kernels = 0

    def record(self, stream: object = None) -> None:
        self._stream = _stream_or_current(stream)
        self._issued = self._stream.issued
        self._kernels = self._stream.kernels

    def synchronize(self) -> None:
        self._stream.show_to_host(self._issued)

    def wait(self, stream: object = None) -> None:
        waiting = _stream_or_current(stream)
        waiting.kernels = max(waiting.kernels, self._kernels)
        if waiting is FIRST:
            self._stream.show_to_kernels(self._issued)


@contextmanager
def using(stream: Stream | None) -> Generator[None]:
    """Make a stream the current one within the block, as `torch.cuda.stream` does."""
    previous = Stream.current
    if stream is not None:
        Stream.current = stream
    try:
        yield
    finally:
        Stream.current = previous


def synchronize_all() -> None:
    for stream in list(Stream.every):
        stream.synchronize()


def next_kernel() -> int:
    """Count a kernel, and return its number."""
    FIRST.kernels += 1
    return FIRST.kernels


def _stream_or_current(stream: object) -> Stream:
    return stream if isinstance(stream, Stream) else Stream.current


def _run_pending(work: _Work, up_to: int) -> None:
    while work and work[0][0] <= up_to:
        _, effect = work.popleft()
        effect()


FIRST = Stream.current = Stream()
