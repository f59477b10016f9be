"""Collects everything in a data folder that cannot be read, so that one `tapestry data show` names it all.

It also writes the exclusions with which the policy leaves those documents out. Leaving them out is the owner's
decision, and one that is recorded in the policy holds for every command and on every machine.
"""

import json
import re
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

from peers.data.accounting import relative_name
from peers.data.choice import DataSelection
from peers.data.gather import DataFile
from peers.documents.remarks import Unreadable
from peers.terminal.figures import format_count
from swarm.errors import DataError
from swarm.sovereignty.files.labelling import LabelledFile
from swarm.text.escaping import is_printable, printable

_NOT_LITERAL = re.compile("[*\ud800-\udfff]")
"""What a pattern can match only with "?": an asterisk, and a byte of a name that is not UTF-8."""


class UnreadableFiles:
    """The files of a selection, and the mails of its mailboxes, that cannot be read."""

    def __init__(self, selection: DataSelection) -> None:
        self._selection = selection
        self._files = {DataFile.of(file).name: file for file in (*selection.trained, *selection.evaluated)}
        self._found: dict[tuple[str, int], Unreadable] = {}
        """By the file's name and the mail's number, which is 0 for the whole file. Some files are read twice."""
        self._errors: list[DataError] = []

    def add(self, document: Unreadable) -> None:
        """Note a document or a mail. This suits `Remarks.on_unreadable`."""
        number = 0 if document.mail is None else document.mail.number
        self._found[document.name, number] = document

    @contextmanager
    def noting_errors(self, file: LabelledFile) -> Generator[None]:
        """Note a DataError in the block as this file's, instead of raising it."""
        try:
            yield
        except DataError as error:
            name = DataFile.of(file).name
            self._errors.append(error)
            self.add(Unreadable(name, str(error).removeprefix(name).lstrip(",: ")))

    def has(self, file: LabelledFile) -> bool:
        """Return whether a file cannot be read as a whole."""
        return (DataFile.of(file).name, 0) in self._found

    @property
    def entries(self) -> list[dict[str, Any]]:
        """An object for each file or mail, for `--json`."""
        return [
            {
                "path": self._path_of(document),
                "dataset": self._files[document.name].dataset.name,
                "mail": None if document.mail is None else document.mail.number,
                "offset": None if document.mail is None else document.mail.offset,
                "why": document.cause,
            }
            for document in self._found.values()
        ]

    @property
    def exclusions(self) -> dict[str, list[str]]:
        """For each data set with unreadable documents, the whole value of `exclude` that leaves them out."""
        exclusions: dict[str, list[str]] = {}
        for document in self._found.values():
            file = self._files[document.name]
            is_covered_by_file = document.mail is not None and self.has(file)
            if is_covered_by_file:
                continue
            pattern = _NOT_LITERAL.sub("?", file.path.relative_to(self._selection.folder).as_posix())
            if document.mail is not None:
                pattern += f"#{document.mail.number}"
            exclusions.setdefault(file.dataset.name, list(file.dataset.exclude)).append(pattern)
        return exclusions

    def raise_if_any(self) -> None:
        """Raise a DataError whose notes name everything that was found, and say how to continue without it."""
        if not self._found:
            return
        is_single_error = len(self._found) == 1 and bool(self._errors)
        error = self._errors[0] if is_single_error else self._summary_error()
        for dataset, patterns in self.exclusions.items():
            where = f"the data set {_toml_string(dataset)} of {printable(self._selection.rules.origin)}"
            error.add_note(f"to continue without these documents, put this into {where}, in place of any `exclude`:")
            error.add_note("\n".join(["exclude = [", *(f"  {_toml_string(text)}," for text in patterns), "]"]))
        raise error

    def _summary_error(self) -> DataError:
        mails = sum(document.mail is not None for document in self._found.values())
        files = len(self._found) - mails
        counts = [format_count(count, noun) for count, noun in ((files, "file"), (mails, "mail")) if count]
        error = DataError(f"a peer would refuse this folder, because it cannot read {' and '.join(counts)}")
        error.add_note("it cannot read")
        for document in self._found.values():
            error.add_note(printable(f"  {document._replace(name=self._path_of(document))}"))
        return error

    def _path_of(self, document: Unreadable) -> str:
        return relative_name(self._selection.folder, self._files[document.name].path)


def _toml_string(text: str) -> str:
    """Quote a text for TOML, with escapes for all characters that a terminal would not show as they are."""
    quoted = json.dumps(text, ensure_ascii=False)
    return "".join(char if is_printable(char) else f"\\U{ord(char):08X}" for char in quoted)
