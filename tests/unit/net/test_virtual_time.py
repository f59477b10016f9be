"""The event loop of simulations is deterministic, whatever this process did before."""

import asyncio

from benchmarks.memory_network import run_virtual

TASK_COUNT = 50


async def cancel_a_task_group(all_tasks: list[asyncio.Task[None]]) -> list[int]:
    """Cancel a group of numbered tasks, and return the order in which they end. Add the tasks to `all_tasks`."""
    order: list[int] = []

    async def work(number: int) -> None:
        try:
            await asyncio.sleep(1)
        finally:
            order.append(number)

    async def run_group() -> None:
        async with asyncio.TaskGroup() as group:
            for number in range(TASK_COUNT):
                all_tasks.append(group.create_task(work(number)))

    parent = asyncio.create_task(run_group())
    await asyncio.sleep(0.5)
    parent.cancel()
    await asyncio.wait([parent])
    return order


def test_tasks_of_one_group_are_cancelled_in_the_same_order_in_every_run() -> None:
    """A group keeps its tasks in a set, whose order would normally depend on their addresses in memory."""
    # Keeping all tasks alive makes sure that those of each run get new addresses.
    all_tasks: list[asyncio.Task[None]] = []

    first_order = run_virtual(cancel_a_task_group(all_tasks))

    assert len(first_order) == TASK_COUNT
    for _ in range(5):
        assert run_virtual(cancel_a_task_group(all_tasks)) == first_order
