"""Stands in for `NodeProcess` in training loops that did not start a node themselves.

`tapestry peer --trainer` starts a script beside its node, and gives the script a socket to it. Of a script's ranks,
only the first has a node of its own, given or started.
"""

import os
import socket
from pathlib import Path

from swarm import events
from swarm.errors import NetworkError, UsageError
from swarm.sandbox.start import CONTROL_VARIABLE, FILE_VARIABLE, SCRATCH_VARIABLE, SHARED_VARIABLE

_TORCHRUN = "TORCHELASTIC_RUN_ID"
"""`torchrun` sets this variable for the processes that it starts."""


class GivenNode:
    """The node of the peer that this script trains for."""

    def __init__(self) -> None:
        """Takes the descriptors named in the environment. Raises UsageError when they are missing or cannot be used."""
        try:
            self.shared_fd = int(os.environ.pop(SHARED_VARIABLE))
            self.file_fd = int(os.environ.pop(FILE_VARIABLE, "-1"))
            control_fd = os.environ.pop(CONTROL_VARIABLE, "")
            self.control = socket.socket(fileno=int(control_fd)) if control_fd else None
            """The first rank's socket to the node; None for the other ranks."""
            self.state = Path(os.environ.get(SCRATCH_VARIABLE, "")).parent
        except (KeyError, ValueError, OSError):
            if _TORCHRUN in os.environ:
                raise UsageError(
                    "torchrun closes what a peer gives its script: leave it out, and say `tapestry peer --devices N`"
                ) from None
            raise UsageError(
                f"{CONTROL_VARIABLE} and {SHARED_VARIABLE} are for tapestry peer --trainer to set: unset them"
            ) from None

    def next_event(self, timeout_s: float) -> events.Stamped | None:
        """Returns None: events stay with the node."""
        return None

    def close(self) -> None:
        if self.control is not None:
            self.control.close()


class FirstRanksNode:
    """The node that the first rank of this loop has started."""

    control = None

    def __init__(self, process: int, shared_fd: int, file_fd: int) -> None:
        """Opens the vectors that a process shares with its node. Raises NetworkError if the process has ended."""
        try:
            self.shared_fd = os.open(f"/proc/{process}/fd/{shared_fd}", os.O_RDWR)
            self.file_fd = os.open(f"/proc/{process}/fd/{file_fd}", os.O_RDWR) if file_fd >= 0 else -1
        except OSError as error:
            raise NetworkError(f"the first rank's vectors cannot be opened: {error.strerror}") from None

    def next_event(self, timeout_s: float) -> events.Stamped | None:
        """Returns None: events stay with the first rank."""
        return None

    def close(self) -> None:
        """Does nothing: the first rank ends the node."""


def is_given() -> bool:
    """Whether this process was started as a peer's trainer and has not taken its place yet."""
    return SHARED_VARIABLE in os.environ
