"""Accounts for all files of a folder of text: each is read, or left out with a cause."""

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from peers.data.chat.tally import ConversationTally
from peers.data.formats.remarks import Remarks
from peers.terminal.figures import format_size
from swarm.sovereignty.files.data_folder import LeftOut, describe_left_out, format_file_count, group_by_cause
from swarm.sovereignty.files.labelling import LabelledFile, Survey
from swarm.text.escaping import printable

_LISTED = 100
"""Files that a JSON document names for each cause."""


@dataclass(frozen=True)
class Accounting:
    """The files of a folder that a command does not read."""

    folder: Path
    read_bytes: int
    """The size of the files that the command reads."""
    left_out: Sequence[LeftOut]
    hints: Sequence[str] = ()
    """Sentences on likely mistakes in the policy."""
    remarks: Remarks = field(default_factory=Remarks)
    """Give this to the readers: they note the rows that they skip."""
    tally: ConversationTally = field(default_factory=ConversationTally)
    """The same for conversations."""

    @property
    def warnings(self) -> list[str]:
        """Sentences on likely mistakes, such as a folder whose data is mostly left out."""
        lost = [each for each in self.left_out if each.data_bytes]
        lost_bytes = sum(each.data_bytes for each in lost)
        if lost_bytes <= self.read_bytes:
            return list(self.hints)
        most = f"warning: most of the data is left out: {format_size(lost_bytes)} in {format_file_count([e.path for e in lost])}"
        return [*self.hints, f"{most}, while {format_size(self.read_bytes)} are read"]

    @property
    def lines(self) -> list[str]:
        """A few sentences that are safe for a terminal; none if every file is read."""
        return [printable(line) for line in (*describe_left_out(self.left_out), *self.warnings)]

    @property
    def about_files(self) -> dict[str, Any]:
        """Fields for the `--json` of a command that leaves the reading to another process."""
        groups = group_by_cause(self.left_out)
        return {
            "left_out": [self.entry(each) for files in groups.values() for each in files[:_LISTED]],
            "left_out_counts": {why: len(files) for why, files in groups.items()},
            "warnings": [printable(line) for line in (*self.warnings, *self.remarks.lines, *self.tally.lines)],
        }

    @property
    def document(self) -> dict[str, Any]:
        """Fields for a command's `--json`, with the readers' remarks so far."""
        return self.about_files | {"skipped_rows": self.remarks.skipped_rows + self.tally.skipped}

    def print_notes(self) -> None:
        """Prints the sentences on standard error, with the readers' remarks so far."""
        for line in (*self.lines, *self.remarks.lines, *self.tally.lines):
            print(line, file=sys.stderr, flush=True)

    def entry(self, file: LeftOut) -> dict[str, str]:
        return {"path": relative_name(self.folder, file.path), "why": file.why}


def accounting_of(folder: Path, found: Survey, read: Sequence[LabelledFile], why: str = "") -> Accounting:
    """The accounting of a command that reads only some labelled files. `why` says what the other data sets are."""
    paths = {file.path for file in read}
    others = [
        LeftOut(file.path, f"its data set {file.dataset.name} {why or 'is for ' + ', '.join(file.dataset.uses)}")
        for file in found.labelled
        if file.path not in paths
    ]
    left_out = sorted((*found.left_out, *others), key=lambda each: each.path.parts)
    return Accounting(folder, sum(file.size_bytes for file in read), left_out, found.hints)


def relative_name(folder: Path, path: Path) -> str:
    """A path below the folder as text, also if its bytes are not UTF-8."""
    return os.fsencode(path.relative_to(folder)).decode("utf-8", "backslashreplace")
