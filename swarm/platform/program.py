"""Describes a child process that is about to be started."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from subprocess import DEVNULL
from typing import IO

Stream = int | IO[bytes] | None


@dataclass(frozen=True)
class Program:
    """A command line, and what its process inherits. The streams and `env` mean the same as for `Popen`."""

    argv: Sequence[str]
    _: KW_ONLY
    stdin: Stream = DEVNULL
    stdout: Stream = None
    stderr: Stream = None
    env: Mapping[str, str] | None = None
    cwd: Path | None = None
    files: Sequence[int] = ()
    """Descriptors of files and shared memory, which the child looks up with `inherited_file`."""
    sockets: Sequence[int] = ()
    """Descriptors of sockets, which the child opens with `inherited_socket`."""


Confine = Callable[[], None]
"""Restricts a new process between fork and exec, which only POSIX has."""
