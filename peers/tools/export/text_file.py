"""Reads the documents in a file that `tapestry eval` scores a model on."""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from peers.data.formats.missing_text import FieldError
from peers.data.gather import DataFile, documents_in
from peers.documents.remarks import Remarks
from swarm.errors import DataError
from swarm.sovereignty.files.formats import format_of
from swarm.sovereignty.policy import Quoting


@dataclass(frozen=True)
class TextFile:
    """A file to score on, with the settings for reading it."""

    path: Path
    field: str
    """The column or key that holds the text, in a file with rows."""
    encoding: str = ""
    quoting: Quoting = "auto"
    remarks: Remarks | None = None
    """Collects the reader's notes for the user, such as the number of rows that it skipped."""

    def documents(self, max_characters: int) -> Iterator[str]:
        """Yield the file's documents, cut to a length and with Unix line ends. Raises DataError or OSError."""
        file_format = format_of(self.path.name)
        with self.path.open("rb") as file:
            parts = self._read_parts(file)
            # The reader yields one part for each row of a table, and one for a format that is read whole. Plain text
            # and PDFs come in arbitrary parts, which together are one document.
            parts_are_documents = file_format is not None and not file_format.is_read_in_parts
            documents = parts if parts_are_documents else [_join_up_to(parts, max_characters)]
            for document in documents:
                text = document[:max_characters].encode("utf-8", "replace").decode()  # JSON can hold half a character
                yield text.replace("\r\n", "\n").replace("\r", "\n")

    @property
    def source(self) -> DataFile:
        """The same file in the form that the data readers take."""
        return DataFile(path=os.fsencode(self.path), field=self.field, encoding=self.encoding, quoting=self.quoting)

    def _read_parts(self, file: BinaryIO) -> Iterator[str]:
        try:
            yield from documents_in(file, self.source, self.remarks)
        except FieldError as error:
            raise DataError(f"{error.problem} (--field names another, such as {error.suggested_field!r})") from None


def _join_up_to(parts: Iterator[str], max_characters: int) -> str:
    text = ""
    for part in parts:
        text += part
        if len(text) >= max_characters:
            break
    return text
