"""Writes a rank's files for the gateway, in the background if they are large enough to hold up the job's next step.

The gateway waits for the files that an answer names, because a network file system may show them late anyway. But it
learns why a write has failed only from the answer. So a rank writes in the background only after a large direct write
has succeeded, and returns to direct writes after an error.
"""

import logging
import threading
from pathlib import Path

from . import shared_files

LARGE_BYTES = 2**24
MAX_HELD_BYTES = 2**28
"""A rank keeps at most this much in memory for the background, and writes its further files directly."""
_log = logging.getLogger(f"{__package__}.job")


class Writer:
    """The files of one rank. For each order, call `begin`, then `write` for each file, and then `finish`."""

    def __init__(self) -> None:
        self._may_hold = False
        self._direct_bytes = 0
        """The size of this order's direct writes."""
        self._held: dict[Path, bytes | bytearray] = {}
        self._thread: threading.Thread | None = None

    def begin(self) -> None:
        """Prepare for the files of another order."""
        self.wait()
        self._direct_bytes = 0
        self._held = {}

    def write(self, path: Path, content: bytes | bytearray) -> int:
        """Write a file now or after `finish`, and return its size. Raises OSError."""
        held_bytes = sum(map(len, self._held.values()))
        if self._may_hold and held_bytes + len(content) <= MAX_HELD_BYTES:
            self._held[path] = content
            return len(content)

        self._direct_bytes += len(content)
        return shared_files.write_atomically(path, content)

    def finish(self) -> None:
        """Start writing the files that were held back."""
        if self._direct_bytes >= LARGE_BYTES:
            self._may_hold = True
        if self._held:
            self._thread = threading.Thread(target=self._write_held, daemon=True)
            self._thread.start()

    def wait(self) -> None:
        """Wait until no file is being written."""
        if self._thread is not None:
            self._thread.join()

    def _write_held(self) -> None:
        try:
            for path in list(self._held):
                shared_files.write_atomically(path, self._held.pop(path))
        except FileNotFoundError:
            self._held = {}  # the gateway has dropped the order, and removed its folder
        except OSError as error:
            _log.warning("the job could not write its weights for the gateway: %s", error)
            self._may_hold = False
            self._held = {}
