"""Small helpers around asyncio's structured tasks."""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


async def all_of(*works: Coroutine[Any, Any, None]) -> None:
    """Runs all at once until all are done; the first error cancels the rest and is raised as itself."""
    try:
        async with asyncio.TaskGroup() as group:
            for work in works:
                group.create_task(work)
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def first_of(*works: Coroutine[Any, Any, object]) -> None:
    """Runs all at once until one is done; then cancels the rest. An error in any is raised."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        await cancel_all(*tasks)


async def cancel_all(*tasks: asyncio.Task[Any]) -> None:
    """Cancels tasks, and waits until they have ended, however they do."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def spawn(tasks: set[asyncio.Task[Any]], work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Starts a task that is in `tasks` while it runs, so that its owner can cancel it."""
    task = asyncio.create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task


async def run_uninterrupted(work: Coroutine[Any, Any, None]) -> None:
    """Does work that must not stop in the middle. A caller that is cancelled meanwhile ends after the work."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise


class Signal:
    """Wakes all waiting tasks whenever it fires; it never stays set.

    Waiting begins when `wait` is called, not when its result is first awaited. So a signal between the two is seen.
    """

    def __init__(self) -> None:
        self._event: asyncio.Event | None = None
        """Made only for a waiter: most signals fire for nobody."""

    def fire(self) -> None:
        if self._event is not None:
            self._event.set()
            self._event = None

    def _next(self) -> asyncio.Event:
        self._event = self._event or asyncio.Event()
        return self._event

    def wait(self) -> Coroutine[Any, Any, Any]:
        return self._next().wait()

    def wait_within(self, seconds: float) -> Coroutine[Any, Any, bool]:
        """False if the signal did not fire in time."""
        return set_within(self._next(), seconds)


async def set_within(event: asyncio.Event, seconds: float) -> bool:
    """Waits for an event. False if it was not set in time."""
    try:
        async with asyncio.timeout(max(seconds, 0.0)):
            await event.wait()
    except TimeoutError:
        return False
    return True


async def wait_until_done(future: "asyncio.Future[Any]") -> None:
    """Returns when `future` has ended, however; its result or error stays in it."""
    await asyncio.wait([future])
