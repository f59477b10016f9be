"""Reports what a command did not read in a data folder, so that no file or row is dropped silently.

Every file is either read or left out for a stated cause. The report goes to the terminal, or into a command's `--json`.
"""

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from peers.data.chat.tally import ConversationTally
from peers.documents.remarks import Remarks
from peers.terminal.figures import format_size
from swarm.sovereignty.files.data_folder import LeftOut, describe_left_out, format_file_count, group_by_cause
from swarm.sovereignty.files.labelling import LabelledFile, Survey
from swarm.text.escaping import printable

_MAX_LISTED_FILES = 100
"""The number of files that a JSON document names for each cause."""


@dataclass(frozen=True)
class Accounting:
    """The files of a folder that a command leaves out, and the rows that its readers skip."""

    folder: Path
    read_bytes: int
    """The size of the files that the command reads."""
    left_out: Sequence[LeftOut]
    hints: Sequence[str] = ()
    """Sentences about likely mistakes in the policy."""
    remarks: Remarks = field(default_factory=Remarks)
    """Pass this to the readers of text, which note the rows that they skip in it."""
    tally: ConversationTally = field(default_factory=ConversationTally)
    """Pass this to the readers of conversations, which count those that they skip or cut in it."""

    @property
    def warnings(self) -> list[str]:
        """Sentences about likely mistakes, such as a folder whose data is mostly left out."""
        lost = [file for file in self.left_out if file.data_bytes]
        lost_bytes = sum(file.data_bytes for file in lost)
        if lost_bytes <= self.read_bytes:
            return list(self.hints)

        lost_files = format_file_count([file.path for file in lost], self.folder)
        warning = (
            f"warning: most of the data is left out: {format_size(lost_bytes)} in {lost_files}, "
            f"while {format_size(self.read_bytes)} are read"
        )
        return [*self.hints, warning]

    @property
    def lines(self) -> list[str]:
        """The omitted files and the warnings, as a few sentences that are safe to print on a terminal."""
        return [printable(line) for line in (*describe_left_out(self.left_out, self.folder), *self.warnings)]

    @property
    def file_fields(self) -> dict[str, Any]:
        """The fields for the `--json` output of a command that leaves the reading to another process."""
        groups = group_by_cause(self.left_out)
        return {
            "left_out": [self.entry(file) for files in groups.values() for file in files[:_MAX_LISTED_FILES]],
            "left_out_counts": {cause: len(files) for cause, files in groups.items()},
            "warnings": [printable(line) for line in (*self.warnings, *self.remarks.lines, *self.tally.lines)],
        }

    @property
    def json_fields(self) -> dict[str, Any]:
        """The fields for a command's `--json` output, including the number of rows skipped so far."""
        return self.file_fields | {"skipped_rows": self.remarks.skipped_rows + self.tally.skipped}

    def print_notes(self) -> None:
        """Print `lines` and the readers' remarks so far on standard error."""
        for line in (*self.lines, *self.remarks.lines, *self.tally.lines):
            print(line, file=sys.stderr, flush=True)

    def entry(self, file: LeftOut) -> dict[str, str]:
        """Return the JSON object for one omitted file."""
        return {"path": relative_name(self.folder, file.path), "why": file.why}


def accounting_of(folder: Path, survey: Survey, read: Sequence[LabelledFile], why: str = "") -> Accounting:
    """Return the accounting for a command that reads only some of a folder's labelled files.

    Args:
        survey: all files in the folder. Those that the policy assigns to a data set are called *labelled*.
        read: the files that the command reads.
        why: completes the sentence "its data set NAME ..." for the other files. By default it lists their uses.
    """
    read_paths = {file.path for file in read}
    left_out = list(survey.left_out)
    for file in survey.labelled:
        if file.path not in read_paths:
            reason = why or f"is for {', '.join(file.dataset.uses)}"
            left_out.append(LeftOut(file.path, f"its data set {file.dataset.name} {reason}"))
    left_out.sort(key=lambda file: file.path.parts)
    return Accounting(folder, sum(file.size_bytes for file in read), left_out, survey.hints)


def relative_name(folder: Path, path: Path) -> str:
    """Return a path relative to the folder as text. Bytes that are not UTF-8 are escaped."""
    return os.fsencode(path.relative_to(folder)).decode("utf-8", "backslashreplace")
