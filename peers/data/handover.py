"""Passes the list of data files from the supervisor to the trainer, and the trainer's progress and remarks back.

All are files in the trainer's own folder: a command line has limited length, and the trainer's socket leads to the
node.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from peers.data.gather import DataFile
from swarm.clock import process_s
from swarm.errors import DataError, disk_errors
from swarm.sovereignty.policy import OPEN_ONLY, Policy
from swarm.text.escaping import printable

_NAME = "data.json"
_READ_NAME = "read"
_REMARKS_NAME = "remarks"
_MAX_REMARK_BYTES = 2**16
_OWNER_ONLY = 0o600
_SAID_EVERY_S = 10.0


class TrainerData(msgspec.Struct, frozen=True, kw_only=True):
    """The files that a trainer gets."""

    trained: tuple[DataFile, ...]
    held_out: tuple[DataFile, ...] = ()
    """Files to score new bases on, if members vote on them."""
    rules: Policy = OPEN_ONLY
    """The policy that labels the files."""
    digest: str = ""
    """Changes whenever a training file's name or content changes."""


def hand_over(given: TrainerData, scratch: Path) -> Path:
    """Writes the list, and returns its path for `take_over`. Raises StateError."""
    path = scratch / _NAME
    with disk_errors(path, "write"):
        path.unlink(missing_ok=True)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _OWNER_ONLY)
        with os.fdopen(descriptor, "wb") as file:
            file.write(msgspec.json.encode(given))
    return path


def take_over(path: Path) -> TrainerData:
    """Reads the list and removes it, since names of files are private. Raises DataError."""
    try:
        given = msgspec.json.decode(path.read_bytes(), type=TrainerData)
        path.unlink()
    except (OSError, msgspec.DecodeError) as error:
        raise DataError(f"the list of data files in {path} cannot be read: {error}") from None
    return given


def clear(scratch: Path) -> None:
    """Removes the files of a trainer that ended before it had read its data."""
    for name in (_NAME, _READ_NAME, _REMARKS_NAME):
        with suppress(OSError):  # the next start replaces it
            (scratch / name).unlink()


def leave_remarks(scratch: Path, lines: Sequence[str]) -> None:
    """Leaves remarks on private data for the owner's screen. A warning would stay in the node's events."""
    if not lines:
        return
    with suppress(OSError):  # a full disk ends the training itself, with its cause
        draft = scratch / f"{_REMARKS_NAME}.new"
        draft.write_text("\n".join([*take_remarks(scratch), *lines]), "utf-8")
        draft.replace(scratch / _REMARKS_NAME)


def take_remarks(scratch: Path) -> list[str]:
    """The lines of `leave_remarks`, once."""
    try:
        taken = (scratch / _REMARKS_NAME).replace(scratch / f"{_REMARKS_NAME}.{os.getpid()}")  # more may come meanwhile
        with taken.open("rb") as file:
            taken.unlink()
            told = file.read(_MAX_REMARK_BYTES)
    except OSError:
        return []
    return [printable(line) for line in told.decode(errors="replace").splitlines()]


class ReadProgress:
    """Reports every ten seconds how much text the trainer has read: the trainer tells, and the supervisor hears."""

    def __init__(self, scratch: Path) -> None:
        self._path = scratch / _READ_NAME
        self._next_s = process_s() + _SAID_EVERY_S

    def report(self, count: int) -> None:
        """Called by the trainer, as often as it likes."""
        if process_s() >= self._next_s:
            self._next_s = process_s() + _SAID_EVERY_S
            with suppress(OSError):  # a full disk ends the reading itself, with its cause
                self._path.write_text(str(count))

    def poll(self) -> int | None:
        """Called by the supervisor, as often as it likes: the bytes read, if there is a new report."""
        if process_s() < self._next_s:
            return None
        self._next_s = process_s() + _SAID_EVERY_S
        try:
            count = int(self._path.read_text())
            self._path.unlink()
        except (OSError, ValueError):
            return None
        return count
