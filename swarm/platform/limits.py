"""Lets a process that handles untrusted input limit its own processor time and memory.

These limits do nothing on Windows, so the parent has to watch the process there.
"""

import signal
import sys
from contextlib import suppress
from pathlib import Path

if sys.platform == "win32":
    import msvcrt
else:
    import resource


def prepare_limits() -> None:
    """Let the limits end this process, and have it end without a dump of its memory, which would contain the input."""
    if sys.platform == "win32":
        msvcrt.SetErrorMode(msvcrt.SEM_FAILCRITICALERRORS | msvcrt.SEM_NOGPFAULTERRORBOX)
        return

    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGPROF])
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(OSError):  # If the machine runs out of memory, Linux should end this process and not the peer.
        Path("/proc/self/oom_score_adj").write_text("1000", encoding="utf-8")


def limit_processor_time(limit_s: float) -> None:
    """Have SIGPROF end this process once it has computed for this much longer. This replaces any earlier limit."""
    if sys.platform != "win32":
        signal.setitimer(signal.ITIMER_PROF, limit_s)


def limit_memory(limit_bytes: int) -> None:
    """Have allocations fail that would take this process beyond the limit."""
    if sys.platform != "win32":
        with suppress(ValueError, OSError):  # a lower limit is in force, or the system has none
            _, hard_limit = resource.getrlimit(resource.RLIMIT_DATA)
            resource.setrlimit(resource.RLIMIT_DATA, (limit_bytes, hard_limit))
