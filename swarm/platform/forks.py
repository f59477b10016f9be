"""Keeps a process's signal handlers out of the children that it forks. Windows does not fork."""

import os
import signal
import sys
import threading
from collections.abc import Callable, Sequence


def reset_signals_in_forks(numbers: Sequence[int], reset: Callable[[], None]) -> None:
    """Call `reset` in every child that is forked from now on, before any of these signals can reach it."""
    if sys.platform != "win32":
        # Python discards the signals that a child has caught before it runs such a function, so they are held back.
        forking_thread = threading.local()

        def block() -> None:
            forking_thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

        def unblock() -> None:
            signal.pthread_sigmask(signal.SIG_SETMASK, forking_thread.mask)

        os.register_at_fork(after_in_child=reset)
        os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=unblock)
