"""The settings of a launcher, as JSON on its standard input. Uses the standard library only, as the launcher does."""

import json
from typing import Any, NamedTuple, cast

FAILED = 1
CAUSE = "tapestry-cause: "
"""Begins the line in which a process tells its parent why it ended."""


class Spec(NamedTuple):
    parent_pid: int
    """The process that starts the launcher; the launcher dies with it."""
    command: tuple[str, ...]
    control_fd: int
    """Socket to the node."""
    shared_fd: int
    """Shared vectors in memory."""
    run: tuple[str, ...]
    """Folders and files that may be read and executed."""
    read: tuple[str, ...]
    """Folders that may be read: the data."""
    files: tuple[str, ...]
    """Single files that may be read."""
    write: tuple[str, ...]
    """Folders that may be written: the scratch folder, and others of the trainer's own."""
    root: str
    """An empty folder, on which the program's own file system is built."""
    folder: str
    """The program's working folder; `/` if the program does not see this one."""
    required: str
    """Below this level nothing is started."""
    highest: str
    """Layers above this level are left out."""
    has_driver: bool
    """Whether the program starts an accelerator's driver, which needs a little more at the lower levels."""
    file_fd: int = -1
    """Shared vectors in a file, if the program has any."""
    nice: int = 0

    @property
    def descriptors(self) -> tuple[int, ...]:
        return tuple(each for each in (self.control_fd, self.shared_fd, self.file_fd) if each >= 0)

    def encode(self) -> bytes:
        return json.dumps(self._asdict()).encode()

    @classmethod
    def decode(cls, data: bytes) -> "Spec":
        fields: dict[str, Any] = json.loads(data)
        for name, value in fields.items():
            if isinstance(value, list):
                fields[name] = tuple(cast("list[str]", value))
        return cls(**fields)
