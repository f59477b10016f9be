"""Helpers for running, cancelling and waking asyncio tasks."""

import asyncio
from collections.abc import Coroutine
from typing import Any


async def all_of(*works: Coroutine[Any, Any, None]) -> None:
    """Run coroutines concurrently until all are done. The first error cancels the rest, and is raised unwrapped."""
    try:
        async with asyncio.TaskGroup() as group:
            for work in works:
                group.create_task(work)
    except BaseExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def first_of(*works: Coroutine[Any, Any, object]) -> None:
    """Run coroutines concurrently until one is done, and cancel the rest. If that one failed, raise its error."""
    tasks = [asyncio.create_task(work) for work in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            task.result()
    finally:
        await cancel_all(*tasks)


async def cancel_all(*tasks: asyncio.Task[Any]) -> None:
    """Cancel tasks and wait until they have ended, ignoring their results and errors."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def spawn[T](tasks: set[asyncio.Task[Any]], work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task, and keep it in `tasks` while it runs, so that the set's owner can cancel it."""
    task = asyncio.create_task(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task


async def run_uninterrupted(work: Coroutine[Any, Any, None]) -> None:
    """Run work that must not stop halfway. If the caller is cancelled, that takes effect once the work has ended."""
    task = asyncio.ensure_future(work)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise


class Signal:
    """A notification that wakes all tasks that are waiting for it. Unlike an `asyncio.Event`, it never stays set.

    Waiting begins when `wait` is called, not when its result is first awaited, so a signal between the two is not lost.
    """

    def __init__(self) -> None:
        self._event: asyncio.Event | None = None
        """The event of the current waiters. It is created on demand, because most signals fire while nobody waits."""

    def fire(self) -> None:
        """Wake every task that is waiting now."""
        if self._event is not None:
            self._event.set()
            self._event = None

    def _next_event(self) -> asyncio.Event:
        if self._event is None:
            self._event = asyncio.Event()
        return self._event

    def wait(self) -> Coroutine[Any, Any, Any]:
        """Wait until the signal next fires."""
        return self._next_event().wait()

    def wait_within(self, seconds: float) -> Coroutine[Any, Any, bool]:
        """Wait until the signal next fires, and return whether it did so in time."""
        return set_within(self._next_event(), seconds)


async def set_within(event: asyncio.Event, seconds: float) -> bool:
    """Wait for an event, and return whether it was set in time."""
    try:
        async with asyncio.timeout(max(seconds, 0.0)):
            await event.wait()
    except TimeoutError:
        return False
    return True


async def wait_until_done(future: asyncio.Future[Any]) -> None:
    """Wait until `future` has ended, without taking its result or raising its error."""
    await asyncio.wait([future])
