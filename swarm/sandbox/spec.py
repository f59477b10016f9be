"""Describes the sandbox that the launcher should build. `start.py` sends it as JSON to the launcher's standard input.

The launcher runs without site packages, so this module uses only the standard library.
"""

import json
from typing import Any, NamedTuple, cast

FAILED = 1
"""The launcher's exit code if it cannot start the program."""
CAUSE = "tapestry-cause: "
"""The prefix of the line on standard error in which a process tells its parent why it ended."""


class Spec(NamedTuple):
    """The program to start, and everything that it may use."""

    parent_pid: int
    """The process that starts the launcher. The launcher dies with it."""
    command: tuple[str, ...]
    control_fd: int
    """The program's socket to the node."""
    shared_fd: int
    """The vectors that the program shares with the node in memory."""
    run: tuple[str, ...]
    """The folders and files that may be read and executed."""
    read: tuple[str, ...]
    """The folders with the data, which may be read."""
    files: tuple[str, ...]
    """Single files that may be read."""
    write: tuple[str, ...]
    """The folders that may be written, which are the scratch folder and any others of the trainer's own."""
    root: str
    """An empty folder, on which the program's own file system is built."""
    folder: str
    """The program's working folder. If the program cannot see it, `/` is used instead."""
    required: str
    """The lowest level of isolation at which the program may start."""
    highest: str
    """The level above which layers are left out."""
    has_driver: bool
    """Whether the program starts an accelerator's driver, which needs a few more permissions at the lower levels."""
    file_fd: int = -1
    """The vectors that the program shares in a file, or -1 if there are none."""
    nice: int = 0
    nice_after_s: float = 0.0
    """How long the program keeps its parent's priority before `nice` lowers it."""

    @property
    def descriptors(self) -> tuple[int, ...]:
        """The descriptors that the program inherits, besides the standard streams."""
        return tuple(fd for fd in (self.control_fd, self.shared_fd, self.file_fd) if fd >= 0)

    def encode(self) -> bytes:
        return json.dumps(self._asdict()).encode()

    @classmethod
    def decode(cls, data: bytes) -> Spec:
        fields: dict[str, Any] = json.loads(data)
        for name, value in fields.items():
            if isinstance(value, list):
                fields[name] = tuple(cast("list[str]", value))
        return cls(**fields)


def encode_report(level: str, detail: str) -> bytes:
    """Return the control socket's first message, which tells the node the level that was reached."""
    return json.dumps({"t": "Confined", "isolation": level, "detail": detail}).encode() + b"\n"
