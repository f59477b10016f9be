"""Starts and stops child processes, makes them end with their parent, and leaves stop signals to the parent.

For a child that was started here and has imported Tapestry, `terminate` raises SIGTERM in it on every system.
"""

import signal
import sys

if sys.platform == "win32":
    from swarm.platform.windows import processes as _system
else:
    from swarm.platform.posix import processes as _system

HANG_UP = _system.HANG_UP
KILLED_CODE = _system.KILLED_CODE
TERMINATED_CODE = _system.TERMINATED_CODE
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, HANG_UP)

start_child = _system.start_child
start_detached = _system.start_detached
start_group = _system.start_group
kill_group = _system.kill_group
signal_name = _system.signal_name

inherited_file = _system.inherited_file
inherited_socket = _system.inherited_socket
die_with_parent = _system.die_with_parent
hang_up = _system.hang_up


def ignore_terminal_signals() -> None:
    """Ignore Ctrl+C and hang-ups. They reach all of a terminal's processes, but only the user's command should act."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(HANG_UP, signal.SIG_IGN)


def ignore_stop_signals() -> None:
    """Ignore terminal signals and SIGTERM, which service managers send to every process. The parent ends this one."""
    ignore_terminal_signals()
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
