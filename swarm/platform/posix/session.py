"""The end of a session on Linux and macOS, which send SIGHUP themselves and set no deadline."""

from collections.abc import Callable, Generator
from contextlib import contextmanager


@contextmanager
def hang_up_at_session_end(on_deadline: Callable[[float], None]) -> Generator[None]:
    """Make sure that this process gets `HANG_UP` if its session ends during the block.

    Where the system kills the process soon afterwards, another thread first calls `on_deadline` with the seconds left.
    """
    yield
