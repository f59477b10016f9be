"""Passes the list of data files from the supervisor to the trainer, and the trainer's progress and remarks back.

All three travel as files in the trainer's scratch folder. A command line would be too short for the list, and the
trainer's socket leads to the node, which must not learn the names of private files.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from peers.data.evaluation import EvaluationPlan
from peers.data.gather import DataFile
from swarm.clock import process_s
from swarm.errors import DataError, disk_errors
from swarm.platform.files import open_descriptor, open_removable, remove_file, rename_path
from swarm.sovereignty.policy import OPEN_ONLY, Policy
from swarm.text.escaping import printable

_LIST_NAME = "data.json"
_PROGRESS_NAME = "read"
_REMARKS_NAME = "remarks"
_MAX_REMARK_BYTES = 2**16
_OWNER_ONLY = 0o600
_REPORT_INTERVAL_S = 10.0


class TrainerData(msgspec.Struct, frozen=True, kw_only=True):
    """The data files that a trainer may read, with their policy."""

    trained: tuple[DataFile, ...]
    held_out: tuple[DataFile, ...] = ()
    """The files on which a proposed model is scored, if members vote on its quality."""
    votes_on_held_out_part: bool = False
    """Whether it is scored on the held-out part of the training text instead."""
    evaluated: tuple[DataFile, ...] = ()
    """All files for evaluation, including exams and those that allow no votes."""
    evaluation: EvaluationPlan = EvaluationPlan()
    """The evaluation data sets and exams that give the member scores."""
    rules: Policy = OPEN_ONLY
    """The policy that labels the files."""
    digest: str = ""
    """A digest that changes whenever the name or the content of a training file changes."""

    @property
    def never_trained(self) -> tuple[DataFile, ...]:
        """The files whose documents are dropped from the training text, each once."""
        return tuple(dict.fromkeys((*self.held_out, *self.evaluated)))


def hand_over(data: TrainerData, scratch: Path) -> Path:
    """Write the list of files for the trainer, and return the path to pass to `take_over`. Raises StateError."""
    path = scratch / _LIST_NAME
    with disk_errors(path, "write"):
        remove_file(path, missing_ok=True)
        descriptor = open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _OWNER_ONLY)
        with os.fdopen(descriptor, "wb") as file:
            file.write(msgspec.json.encode(data))
    return path


def take_over(path: Path) -> TrainerData:
    """Read the list of files, and delete it because their names are private. Raises DataError."""
    try:
        data = msgspec.json.decode(path.read_bytes(), type=TrainerData)
        remove_file(path)
    except (OSError, msgspec.DecodeError) as error:
        raise DataError(f"the list of data files in {path} cannot be read: {error}") from None
    return data


def clear(scratch: Path) -> None:
    """Delete this module's files, which remain if a trainer ends before it has read its data."""
    for name in (_LIST_NAME, _PROGRESS_NAME, _REMARKS_NAME):
        with suppress(OSError):  # the next start replaces it
            remove_file(scratch / name)


def leave_remarks(scratch: Path, lines: Sequence[str]) -> None:
    """Leave remarks about private data for the supervisor to show to the data's owner.

    An ordinary warning would not do, because it would be stored among the node's events.
    """
    if not lines:
        return
    with suppress(OSError):  # a full disk also ends the training, which reports the cause
        draft = scratch / f"{_REMARKS_NAME}.new"
        draft.write_text("\n".join([*take_remarks(scratch), *lines]), "utf-8")
        rename_path(draft, scratch / _REMARKS_NAME)


def take_remarks(scratch: Path) -> list[str]:
    """Return the lines that `leave_remarks` has left, and delete them."""
    try:
        # Move the file aside first, because the trainer may leave more remarks in the meantime.
        path = scratch / f"{_REMARKS_NAME}.{os.getpid()}"
        rename_path(scratch / _REMARKS_NAME, path)
        with open_removable(path) as file:
            remove_file(path)
            content = file.read(_MAX_REMARK_BYTES)
    except OSError:
        return []
    return [printable(line) for line in content.decode(errors="replace").splitlines()]


class ReadProgress:
    """One end of a channel through which the trainer tells the supervisor how much text it has read.

    Both ends may be called as often as is convenient, because they touch the disk only every ten seconds.
    """

    def __init__(self, scratch: Path) -> None:
        self._path = scratch / _PROGRESS_NAME
        self._next_s = process_s() + _REPORT_INTERVAL_S

    def report(self, count: int) -> None:
        """Publish the number of bytes read so far. The trainer calls this."""
        if process_s() >= self._next_s:
            self._next_s = process_s() + _REPORT_INTERVAL_S
            with suppress(OSError):  # a full disk also ends the reading, which reports the cause
                self._path.write_text(str(count), encoding="utf-8")

    def poll(self) -> int | None:
        """Return the number of bytes read so far, or None if there is no new report. The supervisor calls this."""
        if process_s() < self._next_s:
            return None
        self._next_s = process_s() + _REPORT_INTERVAL_S
        try:
            count = int(self._path.read_text(encoding="utf-8"))
            remove_file(self._path)
        except OSError, ValueError:
            return None
        return count
