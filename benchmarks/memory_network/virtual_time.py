"""An event loop whose clock jumps to the next timer instead of waiting.

A test therefore runs minutes of the protocol in milliseconds, with the same order of events every time. If all tasks
wait for ever, the loop raises `VirtualDeadlockError` instead of hanging.
"""

import asyncio
import heapq
import itertools
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from typing import Any

from swarm.vector.threads import Job


class VirtualDeadlockError(RuntimeError):
    """No task can run and no timer is set, so the code under test would wait for ever."""


class _NumberedTask(asyncio.Task[Any]):
    """A task that hashes by its number, not its address, so that sets of tasks have the same order in every process."""

    def __init__(self, number: int, loop: asyncio.AbstractEventLoop, coro: Any, **kwargs: Any) -> None:
        self._number = number
        super().__init__(coro, loop=loop, **kwargs)

    def __hash__(self) -> int:
        return self._number


class _Call:
    """A scheduled callback, like asyncio's `TimerHandle` without its support for debugging."""

    __slots__ = ("args", "at_s", "callback", "context")

    def __init__(self, at_s: float, callback: Callable[..., object], args: Any, context: Context | None) -> None:
        self.at_s = at_s
        self.callback: Callable[..., object] | None = callback
        self.args: Any = args
        self.context = copy_context() if context is None else context

    def when(self) -> float:
        return self.at_s

    def cancel(self) -> None:
        self.callback = None
        self.args = None


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An asyncio loop whose `time()` counts virtual seconds since its creation. An error in a callback ends the loop.

    asyncio compares timers in Python, checks every call, and polls sockets in every iteration. Simulations make
    millions of calls, so this loop has its own queues. Timers for the same instant fire in the order they were set.
    """

    _ready: deque[object]
    """asyncio's own queue, for the calls of threads and signal handlers."""
    # Every new future calls this. `bool()` returns False without running any Python code.
    get_debug = bool  # pyright: ignore[reportAssignmentType]

    def __init__(self) -> None:
        self._now_s = 0.0
        self._calls = deque[_Call]()
        self._timers: list[tuple[float, int, _Call]] = []
        """A heap ordered by time, and then by the order in which the timers were set."""
        self._timer_numbers = itertools.count()
        self._task_numbers = itertools.count()
        super().__init__()

    def time(self) -> float:
        return self._now_s

    def create_task(self, coro: Any, **kwargs: Any) -> asyncio.Task[Any]:
        return _NumberedTask(next(self._task_numbers), self, coro, **kwargs)

    def do_job(self, job: Job[Any]) -> None:
        """Run a worker thread's job at once, so that a simulation has the same events with threads as without."""
        deliver_result = job.run()
        deliver_result()

    def run_in_executor[T](self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:
        """Do the work of `asyncio.to_thread` in the next iteration, because the clock would not wait for a thread."""

        async def work() -> T:
            return func(*args)

        return self.create_task(work())

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:
        call = _Call(0.0, callback, args, context)
        self._calls.append(call)
        return call

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:
        call = _Call(when, callback, args, context)
        heapq.heappush(self._timers, (when, next(self._timer_numbers), call))
        return call

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Any:
        return self.call_at(self._now_s + delay, callback, *args, context=context)

    def _run_once(self) -> None:
        if self._ready:
            super()._run_once()  # pyright: ignore[reportAttributeAccessIssue]
            return

        # Take the timers that are due. If there is nothing else to run, move the clock forward to the next one.
        calls = self._calls
        timers = self._timers
        while timers and (not calls or timers[0][0] <= self._now_s):
            when, _, call = heapq.heappop(timers)
            if call.callback is not None:
                self._now_s = max(self._now_s, when)
                calls.append(call)
        if not calls:
            raise VirtualDeadlockError("every task waits and no timer is set")

        # As in asyncio, callbacks that these calls schedule wait for the next iteration.
        for _ in range(len(calls)):
            call = calls.popleft()
            if call.callback is not None:
                call.context.run(call.callback, *call.args)


def run_virtual[T](main: Coroutine[Any, Any, T]) -> T:
    """Run `main` to its end in virtual time, and return its result."""
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(main)
