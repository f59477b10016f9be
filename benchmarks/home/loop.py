"""The loop of virtual time, made quicker for simulations that have no sockets and millions of timers."""

import asyncio
import heapq
import itertools
from collections.abc import Callable
from contextvars import Context
from typing import Any

from benchmarks.memory_network import VirtualTimeLoop


class QuickLoop(VirtualTimeLoop):
    """asyncio compares timers in Python, and polls sockets before each. This loop does neither."""

    def __init__(self) -> None:
        super().__init__()
        self._timers: list[tuple[float, int, asyncio.TimerHandle]] = []
        self._numbers = itertools.count()

    def call_at(
        self, when: float, callback: Callable[..., object], *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        timer = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._timers, (when, next(self._numbers), timer))
        return timer

    def _run_once(self) -> None:
        ready, timers, clock = self._ready, self._timers, self._virtual
        while timers and (not ready or timers[0][0] <= clock.now_s):
            when, _, timer = heapq.heappop(timers)
            if not timer.cancelled():
                clock.now_s = max(clock.now_s, when)
                ready.append(timer)
        if not ready:
            super()._run_once()  # reports the deadlock
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle.cancelled():
                handle._run()
