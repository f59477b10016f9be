"""Work on large chunks runs in worker threads, so that it does not block the event loop."""

import asyncio
import threading

import numpy as np
import pytest

from swarm.vector import threads
from swarm.vector.codec import make_codec
from swarm.vector.grid import Grid

LARGE_BYTES = threads.THREADED_FROM_BYTES
LARGE_GRID = Grid(elements=2**30, chunk_elements=2**23)
"""Its chunks are so large that they go to threads. No vector of this size is allocated."""
ALL_CHUNKS = range(LARGE_GRID.chunks)


class BlockedWork:
    """Work that ends only when the test lets it, and then asks for a call on the event loop."""

    def __init__(self) -> None:
        self.has_begun = threading.Event()
        self.may_end = threading.Event()
        self.log: list[str] = []

    def __call__(self, *_: object) -> None:
        self.has_begun.set()
        assert self.may_end.wait(timeout=30)
        self.log.append("ended")
        threads.on_loop(self.log.append, "on the loop")


def test_only_large_work_takes_a_thread_and_its_calls_return_to_the_loop() -> None:
    loop_thread = threading.get_ident()
    callback_threads: list[int] = []

    def report_thread() -> int:
        threads.on_loop(lambda: callback_threads.append(threading.get_ident()))
        return threading.get_ident()

    assert asyncio.run(threads.compute(LARGE_BYTES - 1, report_thread)) == loop_thread
    assert asyncio.run(threads.compute(LARGE_BYTES, report_thread)) != loop_thread
    assert callback_threads == [loop_thread, loop_thread]


@pytest.mark.parametrize("caller", ["in_thread", "map_chunks"])
def test_cancelled_caller_waits_for_its_threads(caller: str) -> None:
    work = BlockedWork()

    async def start_and_cancel() -> None:
        if caller == "in_thread":
            task = asyncio.create_task(threads.in_thread(work))
        else:
            task = asyncio.create_task(threads.map_chunks(LARGE_GRID, work, ALL_CHUNKS))
        await asyncio.to_thread(work.has_begun.wait)

        for _ in range(3):
            task.cancel()
            await asyncio.wait([task], timeout=0.01)
            assert not task.done()

        work.may_end.set()
        with pytest.raises(asyncio.CancelledError):
            await task
        # The work that had begun has ended, but no further chunk was started, and no call on the loop was made.
        running_threads = 1 if caller == "in_thread" else threads._CORES
        assert work.log == ["ended"] * running_threads

    asyncio.run(start_and_cancel())


def test_map_chunks_keeps_the_order() -> None:
    results = asyncio.run(threads.map_chunks(LARGE_GRID, str, ALL_CHUNKS))

    assert results == [str(chunk) for chunk in ALL_CHUNKS]


def test_map_chunks_propagates_errors() -> None:
    with pytest.raises(ZeroDivisionError):
        asyncio.run(threads.map_chunks(LARGE_GRID, lambda chunk: 1 / (chunk - 5), ALL_CHUNKS))


def test_closing_a_job_group_waits_for_running_jobs_and_starts_no_more() -> None:
    running_work = BlockedWork()
    late_work = BlockedWork()

    async def close_while_running() -> None:
        jobs = threads.JobGroup(LARGE_BYTES)
        task = asyncio.create_task(jobs.run(running_work))
        await asyncio.to_thread(running_work.has_begun.wait)
        threading.Timer(0.02, running_work.may_end.set).start()

        jobs.close()

        assert running_work.log == ["ended"]
        with pytest.raises(asyncio.CancelledError):
            await jobs.run(late_work)
        await task
        assert not late_work.has_begun.is_set()

    asyncio.run(close_while_running())


@pytest.mark.parametrize("name", ["int8", "int4", "int3", "int2", "bfloat16", "float32"])
def test_threads_that_share_a_codec_get_the_same_bits(name: str) -> None:
    codec = make_codec(name, 128)
    elements = 2**17
    chunks = np.random.default_rng(0).standard_normal((12, elements), np.float32)

    def encode_and_accumulate(index: int) -> bytes:
        scratch = threads.scratch(elements)
        data = codec.encode(chunks[index], lost_N=scratch)
        codec.accumulate(data, elements, 3.0, scratch)
        return bytes(data) + scratch.tobytes()

    in_threads = asyncio.run(threads.map_chunks(LARGE_GRID, encode_and_accumulate, range(len(chunks))))

    assert in_threads == [encode_and_accumulate(index) for index in range(len(chunks))]
