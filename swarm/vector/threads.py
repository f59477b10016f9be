"""Keeps work on vectors from blocking the event loop, by moving large pieces to worker threads.

    compute       runs one piece of work, such as the encryption of a frame
    map_chunks    runs a pass over the chunks of a vector, on all cores
    JobGroup      runs pieces of work on memory that its owner may have to free at any moment
    Yielder       lets other tasks run during a long series of small pieces

Kernels, hashes and ciphers release the GIL, so the threads really run in parallel. Small pieces are done directly,
because waking a thread would cost more. However, `map_chunks` always uses threads for a vector in a file, because a
disk may need seconds for any access.

Unlike with `asyncio.to_thread`, work here never outlives its caller: a cancelled task waits until its thread is done.
A caller may therefore release its buffers in a `finally` or `with` block, without a thread writing to them afterwards.
Work in a thread must not touch tasks, queues or events, and leaves that to `on_loop`.
"""

import asyncio
import math
import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from queue import SimpleQueue
from typing import Any, NamedTuple

import numpy as np

from swarm.clock import process_s, thread_busy_s
from swarm.platform.machine import allowed_cores
from swarm.vector.grid import Grid, Vector

ELEMENTS_PER_YIELD = 2**20
"""The elements that are processed between two pauses, which is a few milliseconds of work."""
_MIN_PIECE_ELEMENTS = 2**12
"""A shorter piece counts as this many elements, because its cost is the Python code around it."""
THREADED_FROM = 2**19
"""The number of elements from which work on a chunk goes to a thread."""
THREADED_FROM_BYTES = 3 * 2**19
"""The size from which work on a frame goes to a thread. Copying, hashing or encrypting it takes about 0.5 ms."""
_BATCH_ELEMENTS = 2**23
"""The size of one job in a pass over a vector. Other work gets its turn between two jobs."""
_CORES = min(16, allowed_cores())
_THREADS = _CORES + 1
"""One thread remains free for other work, even while a pass on all cores is waiting for a disk."""


class _ThreadState(threading.local):
    deferred_calls: list[Callable[[], object]] | None = None
    """The calls that the current job has left for the event loop, or None outside a job."""
    scratch: Vector = np.empty(0, np.float32)


class _WorkerTime(NamedTuple):
    """How long one worker thread has been busy. It is replaced as a whole, because other threads read it."""

    past_jobs_s: float
    job_began_s: float = math.inf
    """When its current job began, or infinity while it is idle."""


_thread = _ThreadState()
_worker_times = [_WorkerTime(past_jobs_s=0.0)] * _THREADS


class Job[T](asyncio.Future[T]):
    """A future for work that starts in a thread at once. `run_in_executor` would cost the loop several times more."""

    def __init__(self, work: Callable[[], T]) -> None:
        super().__init__()
        self._work = work
        self.deferred_calls = list[Callable[[], object]]()
        # The simulator's event loop, which runs in virtual time, has `do_job` and does the work itself.
        submit = getattr(self.get_loop(), "do_job", None)
        if submit is None:
            submit = _job_queue(os.getpid()).put
        submit(self)

    def cancel(self, msg: object = None) -> bool:
        """Refuse to be cancelled, so that the waiting task gets its CancelledError only after the work has ended."""
        return False

    def run(self) -> Callable[[], None]:
        """Do the work, and return the call with which the event loop completes this future."""
        _thread.deferred_calls = self.deferred_calls
        try:
            return partial(self.set_result, self._work())
        except BaseException as error:  # noqa: BLE001 (the waiting task raises it)
            return partial(self.set_exception, error)
        finally:
            _thread.deferred_calls = None
            del self._work  # its arguments may hold slots of a chunk store


@cache
def _job_queue(_pid: int) -> SimpleQueue[Job[Any]]:
    """Start the worker threads, and return their queue. This is cached by process id, as a fork inherits no threads."""
    jobs = SimpleQueue[Job[Any]]()

    def serve(number: int) -> None:
        total_s = _worker_times[number].past_jobs_s
        while True:
            job = jobs.get()
            began_s = process_s()
            _worker_times[number] = _WorkerTime(total_s, began_s)
            with suppress(RuntimeError):  # the loop is closed
                job.get_loop().call_soon_threadsafe(job.run())
            del job  # so that its result is not kept alive while this thread is idle
            total_s = total_s + process_s() - began_s
            _worker_times[number] = _WorkerTime(total_s)

    for number in range(_THREADS):
        threading.Thread(target=serve, args=[number], name="chunks", daemon=True).start()
    return jobs


def busy_s() -> float:
    """Return a clock that runs at full speed while the event loop's thread is busy, or the workers fill all cores."""
    loop_s = thread_busy_s()
    workers_s = sum(worker.past_jobs_s + max(0.0, process_s() - worker.job_began_s) for worker in _worker_times)
    return loop_s + workers_s / _CORES


class Yielder:
    """Yields to other tasks every few milliseconds, in a loop whose own awaits may never do so."""

    def __init__(self) -> None:
        self._elements = 0

    async def after(self, elements: int) -> None:
        """Count a piece of work with this many elements, and yield if enough work has accumulated."""
        self._elements += max(elements, _MIN_PIECE_ELEMENTS)
        if self._elements >= ELEMENTS_PER_YIELD:
            self._elements = 0
            await asyncio.sleep(0)


async def compute[T, *Arguments](size_bytes: int, work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Call `work`, in a thread if the `size_bytes` that it processes are many, and directly otherwise."""
    if size_bytes < THREADED_FROM_BYTES:
        return work(*arguments)
    return await in_thread(work, *arguments)


async def in_thread[T, *Arguments](work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
    """Call `work` in a thread. Even a cancelled caller waits for it, so the caller's buffers outlast the work."""
    job = Job(partial(work, *arguments))
    try:
        return await job
    except asyncio.CancelledError:
        job.deferred_calls.clear()
        raise
    finally:
        for call in job.deferred_calls:
            call()


def on_loop[*Arguments](call: Callable[[*Arguments], object], *arguments: *Arguments) -> None:
    """Make a call on the event loop. Within `in_thread`, it is made after the work, unless the caller is cancelled."""
    if _thread.deferred_calls is None:
        call(*arguments)
    else:
        _thread.deferred_calls.append(partial(call, *arguments))


def scratch(elements: int) -> Vector:
    """Return this thread's scratch buffer, which saves the page faults of a new array.

    Each thread has only one, so its content is valid only until the next call of this function, by any code.
    """
    if _thread.scratch.size < elements:
        _thread.scratch = np.empty(elements, np.float32)
    return _thread.scratch[:elements]


async def map_chunks[T](grid: Grid, work: Callable[[int], T], chunks: Sequence[int], *vectors: object) -> list[T]:
    """Return `work(chunk)` for each chunk, in order. Several run at once, but none after this has returned or raised.

    Pass the vectors that the work reads or writes as `vectors` if they may be stored in files.
    """
    chunk_elements = max(grid.length(0), _MIN_PIECE_ELEMENTS)
    is_small = len(chunks) * chunk_elements < 2 * THREADED_FROM
    if is_small and not is_any_on_disk(*vectors):
        return [work(chunk) for chunk in chunks]

    def run_batch(batch: Sequence[int]) -> list[T]:
        return [work(chunk) for chunk in batch]

    batch_chunks = math.ceil(_BATCH_ELEMENTS / chunk_elements)
    results: list[T] = []
    running = deque[Job[list[T]]]()
    try:
        for start in range(0, len(chunks), batch_chunks):
            running.append(Job(partial(run_batch, chunks[start : start + batch_chunks])))
            if len(running) >= _CORES:
                results += await running.popleft()
        while running:
            results += await running.popleft()
    finally:
        if running:  # after an error or a cancellation, the other jobs are still using the caller's buffers
            await asyncio.gather(*running, return_exceptions=True)
    return results


class JobGroup:
    """Runs work on chunks of `elements` elements, and lets synchronous code wait for the work that is in progress.

    An owner of buffers calls `join` or `close` before it frees or hands over memory that the work may be using.
    """

    def __init__(self, elements: int) -> None:
        self._runs_directly = elements < THREADED_FROM
        self.at_once = 1 if self._runs_directly else _CORES
        """The number of concurrent jobs that keeps all cores busy."""
        self._running = 0
        self._changed = threading.Condition()
        self._is_closed = False

    async def run[T, *Arguments](self, work: Callable[[*Arguments], T], *arguments: *Arguments) -> T:
        """Call `work`, in a thread if the chunks are large. If it still awaits a thread at `close`, it is cancelled."""
        if self._runs_directly:
            return work(*arguments)
        return await in_thread(self._run, partial(work, *arguments))

    def join(self) -> None:
        """Block until no job is in the middle of its work. Queued jobs may still start afterwards."""
        with self._changed:
            self._changed.wait_for(lambda: not self._running)

    def close(self) -> None:
        """Keep queued jobs from starting, and block until the running ones have ended."""
        self._is_closed = True
        self.join()

    def _run[T](self, work: Callable[[], T]) -> T:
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


def is_any_on_disk(*vectors: object) -> bool:
    """Return whether any of these vectors is stored in a file, which it declares with an attribute `is_on_disk`."""
    return any(getattr(vector_N, "is_on_disk", False) for vector_N in vectors)
