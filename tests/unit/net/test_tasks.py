"""The helpers for asyncio tasks: no signal is missed, and no task outlives the call that made it.

`first_of` runs coroutines until one of them ends, and `all_of` until all have ended.
"""

import asyncio
from collections.abc import Callable, Coroutine

import pytest

from swarm.net.tasks import Signal, all_of, first_of, run_uninterrupted
from tests.async_tests import in_virtual_time


async def sleep_until_cancelled(name: str, ended: list[str]) -> None:
    try:
        await asyncio.sleep(100)
    finally:
        ended.append(name)


async def fail_after(seconds: float) -> None:
    await asyncio.sleep(seconds)
    raise KeyError(seconds)


@in_virtual_time
async def test_a_signal_that_fires_before_the_waiting_task_has_run_is_not_missed() -> None:
    signal = Signal()
    waiting = asyncio.create_task(signal.wait())
    waiting_with_limit = asyncio.create_task(signal.wait_within(5.0))

    signal.fire()

    async with asyncio.timeout(1):
        await waiting
    assert await waiting_with_limit


@in_virtual_time
async def test_a_signal_wakes_everyone_once_and_does_not_stay_set() -> None:
    signal = Signal()
    waiting = [asyncio.create_task(signal.wait()) for _ in range(3)]
    await asyncio.sleep(0)

    signal.fire()

    await asyncio.gather(*waiting)
    assert not await signal.wait_within(5.0)
    assert not await signal.wait_within(-1.0)


@in_virtual_time
async def test_first_of_cancels_the_other_tasks() -> None:
    ended: list[str] = []

    await first_of(sleep_until_cancelled("slow", ended), asyncio.sleep(1))

    assert ended == ["slow"]
    assert asyncio.get_running_loop().time() < 2


@pytest.mark.parametrize("run_together", [all_of, first_of])
@in_virtual_time
async def test_first_error_is_raised_at_once_and_unwrapped(run_together: Callable[..., Coroutine]) -> None:
    with pytest.raises(KeyError, match=r"1\.0"):
        await run_together(asyncio.sleep(5), fail_after(1.0), fail_after(2.0))

    assert asyncio.get_running_loop().time() == pytest.approx(1.0)


@pytest.mark.parametrize("run_together", [all_of, first_of])
@in_virtual_time
async def test_cancelling_cancels_all(run_together: Callable[..., Coroutine]) -> None:
    ended: list[str] = []
    task = asyncio.create_task(run_together(sleep_until_cancelled("a", ended), sleep_until_cancelled("b", ended)))
    await asyncio.sleep(1)

    task.cancel()

    with pytest.raises(asyncio.CancelledError):
        await task
    assert sorted(ended) == ["a", "b"]


@in_virtual_time
async def test_uninterrupted_work_finishes_before_its_cancelled_task_ends() -> None:
    has_finished = asyncio.Event()

    async def work() -> None:
        await asyncio.sleep(3)
        has_finished.set()

    task = asyncio.create_task(run_uninterrupted(work()))
    await asyncio.sleep(1)

    task.cancel()

    with pytest.raises(asyncio.CancelledError):
        await task
    assert has_finished.is_set()
