"""Runs one short program inside a trainer's sandbox, to test what works there, and returns its outcome.

The *launcher* is the process that sets the sandbox up and then starts the program. It applies as much isolation as the
host allows, and reports that as a *level*, from `none` up to `confined` (`swarm.sandbox.levels`).
"""

import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from swarm.node.lifecycle.spawn import describe_exit, read_error
from swarm.platform.memory import make_shared_fd
from swarm.platform.processes import KILLED_CODE
from swarm.sandbox.levels import CONFINED
from swarm.sandbox.start import Scratch, start_sandboxed

_MAX_REPORT_BYTES = 65536
_EXIT_TIMEOUT_S = 5.0


class _LauncherReport(msgspec.Struct, frozen=True):
    """The launcher's first message, which says what isolation it has achieved."""

    isolation: str
    detail: str


@dataclass(frozen=True)
class SandboxResult:
    """The outcome of the program."""

    code: int
    """The exit code as in `subprocess`. It is negative for a signal, which also ends a program that takes too long."""
    isolation: str
    """The level of the sandbox, or "" if the launcher ended before it could report one."""
    detail: str
    """The launcher's explanation of that level."""
    output: str
    errors: str
    timed_out: bool = False

    @property
    def cause(self) -> str:
        """Why the program, or its launcher, failed."""
        if self.timed_out:
            return "the attempt did not end in time"
        return read_error(self.errors.encode(), self.code) or f"the attempt {describe_exit(self.code)}"


def run_inside(
    command: Sequence[str],
    limit_s: float,
    programs: Sequence[str] = (),
    data: Sequence[Path] = (),
    *,
    highest: str = CONFINED,
    has_driver: bool = False,
) -> SandboxResult:
    """Run a command in a sandbox of its own, and wait for it to end, for at most `limit_s` seconds.

    Args:
        programs: the folders and files that the command may execute, besides Python's.
        data: the folders and files that the command may read.
        highest: the level to stop at, if the host allows more.
        has_driver: whether the command starts an accelerator's driver.
    """
    our_end, launcher_end = socket.socketpair()
    # On Windows, a virus scanner or a stuck program may still hold a file at the end.
    temporary = tempfile.TemporaryDirectory(prefix="tapestry-inside-", ignore_cleanup_errors=True)
    with our_end, launcher_end, temporary as folder:
        shared_fd = make_shared_fd()
        try:
            process = start_sandboxed(
                command,
                control_fd=launcher_end.fileno(),
                shared_fd=shared_fd,
                programs=programs,
                data=data,
                scratch=Scratch(Path(folder)),
                output=subprocess.PIPE,
                errors=subprocess.PIPE,
                highest=highest,
                has_driver=has_driver,
            )
            output, errors, timed_out = _communicate(process, limit_s)
        finally:
            os.close(shared_fd)
        report = _read_report(our_end)

    return SandboxResult(
        code=KILLED_CODE if timed_out else process.returncode,
        isolation=report.isolation,
        detail=report.detail,
        output=output.decode(errors="replace"),
        errors=errors.decode(errors="replace"),
        timed_out=timed_out,
    )


def _read_report(control: socket.socket) -> _LauncherReport:
    """Return the report that the launcher has sent, or an empty one if it has sent none."""
    control.setblocking(False)
    try:
        data = control.recv(_MAX_REPORT_BYTES)
    except BlockingIOError:
        data = b""
    if not data:
        return _LauncherReport("", "")
    return msgspec.json.decode(data.splitlines()[0], type=_LauncherReport)


def _communicate(process: subprocess.Popen[bytes], limit_s: float) -> tuple[bytes, bytes, bool]:
    """Return the process's output and errors, and whether it was killed for taking too long."""
    try:
        output, errors = process.communicate(timeout=limit_s)
        return output, errors, False
    except subprocess.TimeoutExpired:
        process.kill()
    try:
        output, errors = process.communicate(timeout=_EXIT_TIMEOUT_S)
    except subprocess.TimeoutExpired as expired:
        # A program that is stuck in a driver survives SIGKILL, and keeps its pipes open.
        output, errors = expired.stdout or b"", expired.stderr or b""
        process.poll()
        if sys.platform != "win32":  # There, closing would wait for the threads in which `communicate` reads.
            for pipe in filter(None, (process.stdout, process.stderr)):
                pipe.close()
    return output, errors, True
