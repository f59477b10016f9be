"""The loop of virtual time, made quicker for simulations that have no sockets and millions of timers."""

import heapq
import itertools
from collections import deque
from collections.abc import Callable
from contextvars import Context, copy_context
from typing import Any

from benchmarks.memory_network import VirtualTimeLoop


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


class QuickLoop(VirtualTimeLoop):
    """asyncio compares timers in Python, checks every call, and polls sockets before each. This loop does not.

    An error in a callback ends the simulation.
    """

    _ready: deque[object]
    """asyncio's own queue, for the calls of threads and signal handlers."""

    def __init__(self) -> None:
        self._calls = deque[_Call]()
        self._timers: list[tuple[float, int, _Call]] = []
        self._numbers = itertools.count()
        super().__init__()

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:
        self._calls.append(call := _Call(0.0, callback, args, context))
        return call

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:
        heapq.heappush(self._timers, (when, next(self._numbers), call := _Call(when, callback, args, context)))
        return call

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> Any:
        return self.call_at(self._virtual.now_s + delay, callback, *args, context=context)

    def _run_once(self) -> None:
        calls, timers, clock = self._calls, self._timers, self._virtual
        while timers and (not calls or timers[0][0] <= clock.now_s):
            when, _, call = heapq.heappop(timers)
            if call.callback is not None:
                clock.now_s = max(clock.now_s, when)
                calls.append(call)
        if self._ready or not calls:  # without any call, asyncio's turn reports the deadlock
            super()._run_once()  # pyright: ignore[reportAttributeAccessIssue]
        for _ in range(len(calls)):
            call = calls.popleft()
            if call.callback is not None:
                call.context.run(call.callback, *call.args)
