"""Finds out which Linux namespaces this host allows, and enters them.

Hosts refuse at different steps. Docker refuses `unshare`. Ubuntu's AppArmor allows it, but then refuses to map the
user's ids. Kubernetes covers parts of `/proc`, so that the kernel will not mount a new one. A process cannot leave a
namespace that proves useless, so a throwaway child tries all the steps first.

A *view* is the trainer's own file system, which has only the files that it needs (`view.py`). Namespaces can provide
two levels of isolation (`levels.py`): `NETWORK_NAMESPACE` guarantees only an empty network, and the stronger
`NAMESPACES` also guarantees a view and a private table of processes.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from swarm.sandbox import kernel, levels, view

_USER = 0x10000000
"""A user namespace, which lets an ordinary user create the others without gaining any rights on the host."""
_NETWORK = 0x40000000
"""An empty network, without the host's interfaces, local services and abstract unix sockets."""
_MOUNTS = 0x00020000
"""A private table of mounts, in which `view.py` builds a file system without the host's other files."""
_PIDS = 0x20000000
"""A private table of processes, from which others can be neither seen nor signalled."""
_IPC = 0x08000000
"""Private System V shared memory and message queues, which could otherwise carry data to other programs."""
_UTS = 0x04000000
"""A private host name."""
_WITH_VIEW = _NETWORK | _MOUNTS | _IPC | _UTS
_MAX_CAUSE_BYTES = 4096


class Namespaces(NamedTuple):
    """A set of new namespaces, as flags for `unshare`. The default is none."""

    flags: int = 0

    @property
    def has_network(self) -> bool:
        """Whether the process gets its own empty network."""
        return bool(self.flags & _NETWORK)

    @property
    def has_view(self) -> bool:
        """Whether the process gets its own file system."""
        return bool(self.flags & _MOUNTS)

    @property
    def has_processes(self) -> bool:
        """Whether the process's children get their own table of processes."""
        return bool(self.flags & _PIDS)

    def enter(self) -> None:
        """Move this process into the namespaces. Only its children enter the PID namespace. Raises OSError."""
        if not self.flags:
            return

        user = os.getuid()
        group = os.getgid()
        kernel.system_call("unshare", self.flags)
        if self.flags & _USER:  # Keep the same ids inside, so that files keep their owners.
            Path("/proc/self/setgroups").write_text("deny", encoding="utf-8")
            Path("/proc/self/uid_map").write_text(f"{user} {user} 1", encoding="utf-8")
            Path("/proc/self/gid_map").write_text(f"{group} {group} 1", encoding="utf-8")
        with suppress(OSError):  # Without it, 127.0.0.1 does not answer, which a program that needs it will report.
            kernel.start_loopback()


_BY_LEVEL = {
    levels.NAMESPACES: (_USER | _WITH_VIEW | _PIDS, _WITH_VIEW | _PIDS),
    # A view that keeps the host's /proc needs a user namespace. That denies access to /proc/PID/root of processes
    # outside, which would lead straight back to the host's files.
    levels.NETWORK_NAMESPACE: (_USER | _WITH_VIEW, _USER | _NETWORK, _NETWORK),
}
"""The sets of namespaces to try for each level, best first. Those without a user namespace work only for root."""


def find(highest: str, wanted_view: view.View, missing: dict[str, str]) -> Namespaces:
    """Return the best namespaces that work here.

    Args:
        highest: The level to stop at, even if the host allows more.
        missing: Receives each level that the host refuses, with the cause.
    """
    for level, candidates in _BY_LEVEL.items():
        if not levels.is_enough(highest, level):  # This level is above the highest one that is wanted.
            continue

        causes: list[str] = []
        for namespaces in map(Namespaces, candidates):
            cause = _try_in_child(namespaces, wanted_view)
            if not cause:
                return namespaces
            causes.append(cause)

        missing.pop(levels.NAMESPACES, None)  # If the lower level fails too, its cause explains both.
        what = "namespaces" if level == levels.NETWORK_NAMESPACE else "files and processes of the trainer's own"
        missing[level] = f"the host refuses {what} ({causes[0]})"
    return Namespaces()


def _try_in_child(namespaces: Namespaces, wanted_view: view.View) -> str:
    """Rehearse the launcher's steps, and return the one that fails with its error, or "" if all of them work."""

    def build_view() -> str:
        view.enter(wanted_view, has_processes=namespaces.has_processes)
        return ""

    def enter() -> str:
        namespaces.enter()
        # Only a further child is inside the new PID namespace, so the view is built there, as in the real launch.
        return _run_in_child(build_view) if namespaces.has_view else ""

    return _run_in_child(enter)


def _run_in_child(work: Callable[[], str]) -> str:
    """Run `work` in a forked child, and return the cause of failure that it returns or raises."""
    read_end, write_end = os.pipe()
    child_pid = os.fork()
    if child_pid == 0:
        try:
            try:
                cause = work()
            except OSError as error:
                cause = f"{error.filename}: {error.strerror}" if error.filename else str(error)
            os.write(write_end, os.fsencode(cause))
            os._exit(0)
        finally:
            os._exit(1)  # Whatever goes wrong, the child must not continue with the parent's code.

    os.close(write_end)
    cause = os.read(read_end, _MAX_CAUSE_BYTES).decode(errors="replace")
    os.close(read_end)
    _, status = os.waitpid(child_pid, 0)
    # Some hosts' system call filters kill a process instead of refusing the call.
    return cause if status == 0 else "the trial was killed"
