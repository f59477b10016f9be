"""An event loop whose clock jumps to the next timer instead of waiting.

A test sees minutes of protocol in milliseconds, the same way every time. If all tasks wait for ever, the loop raises
`VirtualDeadlockError` instead of hanging.
"""

import asyncio
import heapq
import itertools
from collections import deque
from collections.abc import Callable, Coroutine
from contextvars import Context, copy_context
from typing import Any, TypeVar

from swarm.vector.threads import Job

T = TypeVar("T")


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
    """asyncio's `TimerHandle`, without its means of debugging."""

    __slots__ = ("args", "at_s", "callback", "context")

    def __init__(self, at_s: float, callback: Callable[..., object], args: Any, context: Context | None) -> None:
        self.at_s = at_s
        self.callback: Callable[..., object] | None = callback
        self.args: Any = args
        self.context = copy_context() if context is None else context

    def when(self) -> float:
        return self.at_s

    def cancel(self) -> None:
        self.callback = self.args = None


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An asyncio loop whose `time()` is virtual seconds since it was made. An error in a callback ends it.

    asyncio compares timers in Python, checks every call, and polls sockets before each. Simulations have millions of
    calls, so this loop has its own queues. Timers of one instant fire in the order in which they were set.
    """

    _ready: deque[object]
    """asyncio's own queue, for the calls of threads and signal handlers."""
    get_debug = bool  # pyright: ignore[reportAssignmentType] - every new future asks, and this answers without Python

    def __init__(self) -> None:
        self._now_s = 0.0
        self._calls = deque[_Call]()
        self._timers: list[tuple[float, int, _Call]] = []
        self._numbers, self._task_numbers = itertools.count(), itertools.count()
        super().__init__()

    def time(self) -> float:
        return self._now_s

    def create_task(self, coro: Any, **kwargs: Any) -> "asyncio.Task[Any]":
        return _NumberedTask(next(self._task_numbers), self, coro, **kwargs)

    def do_job(self, job: Job[Any]) -> None:
        """Work on chunks takes no time here, so a simulation has the same events with threads as without."""
        job.run()()

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:
        self._calls.append(call := _Call(0.0, callback, args, context))
        return call

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:
        heapq.heappush(self._timers, (when, next(self._numbers), call := _Call(when, callback, args, context)))
        return call

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Any:
        return self.call_at(self._now_s + delay, callback, *args, context=context)

    def _run_once(self) -> None:
        calls, timers = self._calls, self._timers
        if self._ready:
            super()._run_once()  # pyright: ignore[reportAttributeAccessIssue]
            return
        while timers and (not calls or timers[0][0] <= self._now_s):
            when, _, call = heapq.heappop(timers)
            if call.callback is not None:
                self._now_s = max(self._now_s, when)
                calls.append(call)
        if not calls:
            raise VirtualDeadlockError("every task waits and no timer is set")
        for _ in range(len(calls)):
            call = calls.popleft()
            if call.callback is not None:
                call.context.run(call.callback, *call.args)


def run_virtual(main: Coroutine[Any, Any, T]) -> T:
    """Runs `main` to its end under virtual time and returns its result."""
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(main)
