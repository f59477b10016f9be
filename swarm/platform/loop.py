"""Provides the event loop, which has `add_reader` for sockets and `add_signal_handler` on every system."""

import asyncio
import sys
from collections.abc import Coroutine
from typing import Any

if sys.platform == "win32":
    from swarm.platform.windows.loop import SignalLoop as _Loop
else:
    from uvloop import Loop as _Loop


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Create uvloop's event loop, or asyncio's selector loop on Windows."""
    return _Loop()


def run_loop[T](work: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, on a loop from `new_event_loop`."""
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        return runner.run(work)


def run_selector_loop[T](work: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.run`, whose own loop on Windows would keep reading from a socket that a thread has taken over."""
    return run_loop(work) if sys.platform == "win32" else asyncio.run(work)
