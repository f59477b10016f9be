"""Key presses on Windows, where no command reads them."""

from collections.abc import Callable, Generator
from contextlib import contextmanager


def is_typed_command() -> bool:
    """Return False, because Windows does not tell a typed command from one in a batch file."""
    return False


@contextmanager
def key_presses() -> Generator[Callable[[], str] | None]:
    """Yield None, as for a process without a terminal."""
    yield None
