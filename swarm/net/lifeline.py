"""Ends child processes together with their parent, even if the parent is killed."""

import os
import signal
import sys
from collections.abc import Callable

from swarm.sandbox import kernel


def tie_to_parent() -> Callable[[], None] | None:
    """For `subprocess.Popen(preexec_fn=...)`: the child dies with its parent and ignores the terminal (Linux)."""
    if sys.platform != "linux":
        return None

    def prepare() -> None:
        os.setsid()
        kernel.die_with_parent()

    return prepare


def die_with_parent(parent_pid: int) -> None:
    """From now on this process is killed when its parent ends (Linux); at once if it has ended already."""
    kernel.die_with_parent()
    if os.getppid() != parent_pid:
        os._exit(1)


def ignore_terminal_signals() -> None:
    """Ignores Ctrl+C and a hang-up, which reach every process of a terminal: the one that talks to the user acts."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)


def ignore_stop_signals() -> None:
    """Also ignores SIGTERM, which service managers send to every process: the parent ends this process."""
    ignore_terminal_signals()
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
