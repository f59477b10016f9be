"""Makes child processes end with their parent, even if the parent is killed, and leaves stop signals to the parent."""

import os
import signal
import sys
from collections.abc import Callable

from swarm.platform.libc import set_parent_death_signal


def tie_to_parent() -> Callable[[], None] | None:
    """Return a `preexec_fn` for `Popen` that detaches the child from the terminal and kills it when its parent ends.

    This works only on Linux, so the result is None elsewhere.
    """
    if sys.platform != "linux":
        return None

    def prepare() -> None:
        os.setsid()
        set_parent_death_signal()

    return prepare


def die_with_parent(parent_pid: int) -> None:
    """Have this process killed when its parent ends (on Linux), and exit at once if the parent has ended already."""
    set_parent_death_signal()
    if os.getppid() != parent_pid:
        os._exit(1)


def ignore_terminal_signals() -> None:
    """Ignore Ctrl+C and hang-ups. They reach all of a terminal's processes, but only the user's command should act."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)


def ignore_stop_signals() -> None:
    """Ignore terminal signals and SIGTERM, which service managers send to every process. The parent ends this one."""
    ignore_terminal_signals()
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
