"""Key presses on Windows, where no command reads them."""

from collections.abc import Callable, Generator
from contextlib import contextmanager


@contextmanager
def key_presses() -> Generator[Callable[[], str] | None]:
    """Yield None, as for a process without a terminal."""
    yield None
