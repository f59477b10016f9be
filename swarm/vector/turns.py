"""Keeps work on vectors from blocking the event loop: large pieces go to worker threads, small ones take turns.

    compute       one piece of work, such as the encryption of a frame
    map_chunks    a pass over the chunks of a vector, on all cores
    Jobs          pieces that use memory which their owner may have to free at any moment

Kernels, hashes and ciphers release the interpreter's lock, so threads run side by side. Small work is done at once,
because waking a thread would cost more. `map_chunks` always takes threads for a file, since a disk may need seconds for
any access. Work in a thread must not touch tasks, queues or events: it leaves that to `on_loop`.
"""

import asyncio
import math
import os
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from queue import SimpleQueue
from typing import Any, TypeVar, TypeVarTuple

import numpy as np

from swarm.clock import process_s, thread_busy_s
from swarm.vector.grid import Grid, Readable, Vector, Writable
from swarm.vector.kernels import kernels

_ELEMENTS = 2**20
"""Elements between two pauses: a few milliseconds of work."""
_MIN_PIECE = 2**12
"""A shorter piece counts as so many elements, because its cost is the Python code around it."""
THREADED_FROM = 2**19
"""Elements of a chunk."""
THREADED_FROM_BYTES = 3 * 2**19
"""Bytes of a frame. Copying, hashing or encrypting so many takes about half a millisecond."""
_BATCH_ELEMENTS = 2**23
"""A thread's share of a pass at a time. Other work gets its turn in between."""
_CORES = min(16, len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1)

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")


class _Thread(threading.local):
    for_loop: list[Callable[[], object]] | None = None
    """The calls that the present piece of work leaves to the event loop; None outside such work."""
    scratch: Vector = np.empty(0, np.float32)


_thread = _Thread()
_worked_s = [(0.0, math.inf)] * (_CORES + 1)
"""By thread: the time of its past jobs, and the start of its present one. One is left while a pass waits for a disk."""


class Job(asyncio.Future[T]):
    """Work that is given to a thread. `run_in_executor` would cost the event loop several times as much."""

    def __init__(self, work: Callable[[], T]) -> None:
        super().__init__()
        self._work = work
        self.for_loop = list[Callable[[], object]]()
        # The loop of virtual time does the work itself.
        (getattr(self.get_loop(), "do_job", None) or _queue_of(os.getpid()).put)(self)

    def cancel(self, msg: object = None) -> bool:
        """Refuses, so the waiting task gets its CancelledError only when the work has ended."""
        return False

    def run(self) -> Callable[[], None]:
        """Does the work. Returns the call with which the event loop ends the job."""
        _thread.for_loop = self.for_loop
        try:
            return partial(self.set_result, self._work())
        except BaseException as error:  # noqa: BLE001 (the waiting task raises it)
            return partial(self.set_exception, error)
        finally:
            _thread.for_loop = None
            del self._work  # its arguments may hold slots of a chunk store


@cache
def _queue_of(_process: int) -> SimpleQueue[Job[Any]]:
    """Starts the threads, of which a forked process inherits none."""
    jobs = SimpleQueue[Job[Any]]()

    def serve(number: int) -> None:
        while True:
            job, began_s = jobs.get(), process_s()
            _worked_s[number] = _worked_s[number][0], began_s
            with suppress(RuntimeError):  # the loop is closed
                job.get_loop().call_soon_threadsafe(job.run())
            del job
            _worked_s[number] = _worked_s[number][0] + process_s() - began_s, math.inf

    for number in range(len(_worked_s)):
        threading.Thread(target=serve, args=[number], name="chunks", daemon=True).start()
    return jobs


def busy_s() -> float:
    """Grows as fast as the clock while the event loop's thread is busy, or the workers keep all cores so."""
    return thread_busy_s() + sum(past_s + max(0.0, process_s() - began_s) for past_s, began_s in _worked_s) / _CORES


class Yielder:
    """Lets other tasks run whenever a pass has done enough elements."""

    def __init__(self) -> None:
        self._done = 0

    async def after(self, elements: int) -> None:
        """Call this after each piece of work with its number of elements."""
        self._done += max(elements, _MIN_PIECE)
        if self._done >= _ELEMENTS:
            self._done = 0
            await asyncio.sleep(0)


async def compute(size_bytes: int, work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Does work on so many bytes: in a thread if they are many, and else at once."""
    return work(*arguments) if size_bytes < THREADED_FROM_BYTES else await in_thread(work, *arguments)


async def in_thread(work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Does a piece of work in a thread. A cancelled caller ends only after it, so its pins outlast the thread."""
    job = Job(partial(work, *arguments))
    try:
        return await job
    except asyncio.CancelledError:
        job.for_loop.clear()
        raise
    finally:
        for call in job.for_loop:
            call()


def on_loop(call: Callable[[*Arguments], object], *arguments: *Arguments) -> None:
    """Makes a call on the event loop: at once, or when the work of `in_thread` ends, unless that is cancelled."""
    if _thread.for_loop is None:
        call(*arguments)
    else:
        _thread.for_loop.append(partial(call, *arguments))


def scratch(elements: int) -> Vector:
    """This thread's spare vector, good until its next call. A new one would cost more page faults than arithmetic."""
    if _thread.scratch.size < elements:
        _thread.scratch = np.empty(elements, np.float32)
    return _thread.scratch[:elements]


async def map_chunks(grid: Grid, work: Callable[[int], T], chunks: Sequence[int], *vectors: object) -> list[T]:
    """`work(chunk)` of each chunk, in their order. Several run at once, but none after this has returned or raised.

    `vectors` are those that the work reads or writes, as far as they may lie in files.
    """
    length = max(grid.length(0), _MIN_PIECE)
    if len(chunks) * length < 2 * THREADED_FROM and not lie_on_disk(*vectors):
        return [*map(work, chunks)]
    found, running, each = list[T](), deque[Job[list[T]]](), -(-_BATCH_ELEMENTS // length)
    try:
        for start in range(0, len(chunks), each):
            running.append(Job(partial(list[T], map(work, chunks[start : start + each]))))
            while len(running) >= (_CORES if start + each < len(chunks) else 1):
                found += await running.popleft()
    finally:
        if running:
            await asyncio.gather(*running, return_exceptions=True)
    return found


class JobGroup:
    """Pieces of work on chunks of one size, which code without an `await` can wait for."""

    def __init__(self, elements: int) -> None:
        self._are_small = elements < THREADED_FROM
        self.at_once = 1 if self._are_small else _CORES
        """So many pieces keep all cores busy."""
        self._running = 0
        self._changed = threading.Condition()
        self._is_closed = False

    async def run(self, work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """As `compute`. A piece that still waits for a thread at `close` is cancelled."""
        return work(*arguments) if self._are_small else await in_thread(self._run, partial(work, *arguments))

    def join(self) -> None:
        """Blocks until no piece is in the middle of its work."""
        with self._changed:
            self._changed.wait_for(lambda: not self._running)

    def close(self) -> None:
        self._is_closed = True
        self.join()

    def _run(self, work: Callable[[], T]) -> T:
        with self._changed:
            if self._is_closed:
                raise asyncio.CancelledError
            self._running += 1
        try:
            return work()
        finally:
            with self._changed:
                self._running -= 1
                self._changed.notify()


def lie_on_disk(*vectors: object) -> bool:
    """Whether one of them lies in a file. Such vectors say so in `is_on_disk`."""
    return any(getattr(vector_N, "is_on_disk", False) for vector_N in vectors)


async def slices(elements: int) -> AsyncIterator[slice]:
    """The slices of a vector, one after the other."""
    for start in range(0, elements, _ELEMENTS):
        if start:
            await asyncio.sleep(0)
        yield slice(start, min(start + _ELEMENTS, elements))


async def is_zero(vector_N: Readable, elements: int) -> bool:
    """Whether the first so many elements are 0. The first slice nearly always tells."""
    async for part in slices(elements):
        if vector_N[part].any():
            return False
    return True


async def clear(vector_N: Writable) -> None:
    """vector_N = 0"""
    zeros_n = np.zeros(min(_ELEMENTS, vector_N.size), np.float32)
    async for part in slices(vector_N.size):
        vector_N[part] = zeros_n[: part.stop - part.start]


def largest_rms(update_N: Readable, grid: Grid) -> float:
    """The largest root mean square of a chunk; NaN or infinity if a chunk's sum of squares is."""
    return root_of_largest([_mean_square(update_N, grid, chunk) for chunk in range(grid.chunks)])


async def largest_rms_async(update_N: Readable, grid: Grid) -> float:
    """As `largest_rms`, while other tasks run."""
    return root_of_largest(await map_chunks(grid, partial(_mean_square, update_N, grid), range(grid.chunks), update_N))


def _mean_square(x_N: Readable, grid: Grid, chunk: int) -> float:
    return kernels.squared_norm(np.ascontiguousarray(x_N[grid.bounds(chunk)], np.float32)) / grid.length(chunk)


def root_of_largest(squares: list[float]) -> float:
    return math.sqrt(np.max(squares))  # Python's `max` would overlook a NaN
