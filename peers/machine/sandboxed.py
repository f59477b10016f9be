"""Runs one short program inside a trainer's sandbox, and returns its outcome."""

import os
import socket
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from swarm.node.lifecycle.spawn import describe_exit, make_shared_fd, read_cause
from swarm.sandbox.levels import CONFINED
from swarm.sandbox.start import Scratch, start_sandboxed

_MAX_WORD_BYTES = 65536


class _Word(msgspec.Struct, frozen=True):
    """The launcher's first message."""

    isolation: str
    detail: str


@dataclass(frozen=True)
class SandboxResult:
    """The outcome of the program."""

    code: int
    """As in `subprocess`: negative for a signal, which also ends a program that takes too long."""
    isolation: str
    """The isolation level; empty if the launcher ended before it could report one."""
    detail: str
    output: str
    errors: str

    @property
    def cause(self) -> str:
        """Why the program, or its launcher, failed."""
        return read_cause(self.errors.encode(), self.code) or f"the attempt {describe_exit(self.code)}"


def run_inside(
    command: Sequence[str],
    limit_s: float,
    programs: Sequence[str] = (),
    data: Sequence[Path] = (),
    *,
    highest: str = CONFINED,
    has_driver: bool = False,
) -> SandboxResult:
    """Runs a command in a sandbox of its own, and waits for its end.

    Args:
        programs: folders and files that the command may execute, besides Python's.
        data: folders and files that the command may read.
        highest: the level to stop at, if the host allows more.
        has_driver: whether the command starts an accelerator's driver.
    """
    node, end = socket.socketpair()
    with node, end, tempfile.TemporaryDirectory(prefix="tapestry-inside-") as folder:
        shared_fd = make_shared_fd()
        try:
            process = start_sandboxed(
                command,
                control_fd=end.fileno(),
                shared_fd=shared_fd,
                programs=programs,
                data=data,
                scratch=Scratch(Path(folder)),
                output=subprocess.PIPE,
                errors=subprocess.PIPE,
                highest=highest,
                has_driver=has_driver,
            )
            try:
                output, errors = process.communicate(timeout=limit_s)
            except subprocess.TimeoutExpired:
                process.kill()
                output, errors = process.communicate()
        finally:
            os.close(shared_fd)
        node.setblocking(False)
        try:
            said = node.recv(_MAX_WORD_BYTES)
        except BlockingIOError:
            said = b""
    word = msgspec.json.decode(said.splitlines()[0], type=_Word) if said else _Word("", "")
    printed = (stream.decode(errors="replace") for stream in (output, errors))
    return SandboxResult(process.returncode, word.isolation, word.detail, *printed)
