"""A terminal whose screen a lab can read as its user sees it, without the lines that a live display has erased."""

import struct
import termios
from fcntl import ioctl

import pyte

from tests.processes.commands import Terminal


class EmulatedTerminal(Terminal):
    def __init__(self, columns: int, rows: int) -> None:
        super().__init__()
        ioctl(self.fd, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))
        self.environment = {"COLUMNS": str(columns), "LINES": str(rows)}
        """The variables for a process in this terminal."""
        self._screen = pyte.Screen(columns, rows)
        self._stream = pyte.ByteStream(self._screen)
        self._fed_bytes = 0

    @property
    def lines(self) -> list[str]:
        """The lines that the screen shows now."""
        unseen = bytes(self._shown[self._fed_bytes :])
        self._fed_bytes += len(unseen)
        self._stream.feed(unseen)
        return "\n".join(line.rstrip() for line in self._screen.display).rstrip().splitlines()
