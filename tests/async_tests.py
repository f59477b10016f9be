"""Decorators that let pytest run a test which is written as an `async def`."""

from collections.abc import Callable, Coroutine
from functools import wraps
from typing import Any

from benchmarks.memory_network import run_virtual
from swarm.platform.loop import run_selector_loop


def in_virtual_time[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Run the test on an event loop whose clock jumps ahead whenever all tasks wait, so that sleeping takes no time."""

    @wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        run_virtual(test(*args, **kwargs))

    return run


def in_real_time[**P](test: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, None]:
    """Run the test on an ordinary event loop, which real sockets, threads and processes need."""

    @wraps(test)
    def run(*args: P.args, **kwargs: P.kwargs) -> None:
        run_selector_loop(test(*args, **kwargs))

    return run
