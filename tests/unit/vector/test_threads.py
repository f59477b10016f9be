"""Work on chunks in real threads."""

import asyncio
import threading

import numpy as np
import pytest

from swarm.vector import threads
from swarm.vector.codec import make_codec
from swarm.vector.grid import Grid

LARGE = threads.THREADED_FROM_BYTES
BATCHES = Grid(2**30, 2**23)


class Held:
    """Work that ends only when the test lets it."""

    def __init__(self) -> None:
        self.began = threading.Event()
        self.may_end = threading.Event()
        self.said = list[str]()

    def __call__(self, *_: object) -> None:
        self.began.set()
        assert self.may_end.wait(30)
        self.said.append("ended")
        threads.on_loop(self.said.append, "on the loop")


def test_only_large_work_takes_a_thread_and_its_calls_return_to_the_loop() -> None:
    called_in = list[int]()
    loop = threading.get_ident()

    def work() -> int:
        threads.on_loop(lambda: called_in.append(threading.get_ident()))
        return threading.get_ident()

    assert asyncio.run(threads.compute(LARGE - 1, work)) == loop != asyncio.run(threads.compute(LARGE, work))
    assert called_in == [loop, loop]


@pytest.mark.parametrize("is_pass", [False, True])
def test_cancelled_caller_waits_for_its_threads(is_pass: bool) -> None:
    async def main() -> None:
        task = asyncio.create_task(
            threads.map_chunks(BATCHES, held, range(128)) if is_pass else threads.in_thread(held)
        )
        await asyncio.to_thread(held.began.wait)
        for _ in range(3):
            task.cancel()
            assert not (await asyncio.wait([task], timeout=0.01))[0]
        held.may_end.set()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert held.said == ["ended"] * (threads._CORES if is_pass else 1)

    held = Held()
    asyncio.run(main())


def test_map_chunks_keeps_the_order_and_propagates_errors() -> None:
    assert asyncio.run(threads.map_chunks(BATCHES, str, range(128))) == [*map(str, range(128))]
    with pytest.raises(ZeroDivisionError):
        asyncio.run(threads.map_chunks(BATCHES, lambda chunk: 1 / (chunk - 5), range(128)))


def test_closing_a_job_group_waits_for_running_jobs_and_starts_no_more() -> None:
    async def main() -> None:
        jobs = threads.JobGroup(LARGE)
        held = Held()
        late = Held()
        task = asyncio.create_task(jobs.run(held))
        await asyncio.to_thread(held.began.wait)
        threading.Timer(0.02, held.may_end.set).start()
        jobs.close()
        assert held.said == ["ended"]
        with pytest.raises(asyncio.CancelledError):
            await jobs.run(late)
        await task
        assert not late.began.is_set()

    asyncio.run(main())


@pytest.mark.parametrize("name", ["int8", "int4", "int3", "int2", "bfloat16", "float32"])
def test_threads_that_share_a_codec_get_the_same_bits(name: str) -> None:
    codec = make_codec(name, 128)
    chunks_Cn = np.random.default_rng(0).standard_normal((12, 2**17), np.float32)

    def work(chunk: int) -> bytes:
        data = codec.encode(chunks_Cn[chunk], lost_n := threads.scratch(2**17))
        codec.accumulate(data, lost_n.size, 3.0, lost_n)
        return bytes(data) + lost_n.tobytes()

    assert asyncio.run(threads.map_chunks(BATCHES, work, range(12))) == [*map(work, range(12))]
