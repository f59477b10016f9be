"""Cuts the text that is to be tokenized into pieces of limited size.

A piece is the unit of work for one core, so a single huge document uses all cores, and needs no more memory than many
small ones. The cuts depend on the text alone, so an interrupted command can resume by skipping a number of pieces.

A plain text file is one document, unless it contains the tokenizer's *separator*, a string such as "<|endoftext|>".
"""

import os
import re
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from peers.data.gather import DataFile, Parts, parts_of
from peers.data.read_ahead import ReadAhead
from peers.data.text import read_errors
from peers.documents.remarks import Remarks
from swarm.sovereignty.files.formats import FileKind, format_of

END = "<|endoftext|>"
"""The usual separator of documents in plain text. A newly trained tokenizer also ends its documents with this token."""
PIECE_BYTES = 2**15
_CUT_PATTERNS = (
    re.compile(rb"(?s).*\S(?= \S)"),  # before a single space
    re.compile(rb"(?s).*\S\r?\n(?=\S)"),  # after a single line end
    re.compile(rb"(?s).*(?=\xe3\x80[\x81\x82]|\xef\xbc\x8c)"),  # before a Chinese or Japanese comma or full stop
    re.compile(rb"(?s).*\S(?=\s)"),  # before any white space
    re.compile(rb"(?s).*(?=[^\x80-\xbf])"),  # between any two characters
)
"""The places for a cut, best first. Tokenizers also split text at the first three, so the tokens stay the same."""

OnProgress = Callable[[int], None]
"""A callback that receives the number of bytes that were just read."""


@dataclass(frozen=True)
class TextFile:
    """A data file to be packed, which may be on this machine or on the Hugging Face hub."""

    file: DataFile
    size_bytes: int
    stamp: str
    """A string that changes whenever the content changes."""
    parts: Callable[[OnProgress, Remarks | None], Parts]
    """A function that reads the file from its beginning, like `parts_of`."""

    @classmethod
    def on_disk(cls, file: DataFile) -> TextFile:
        """Describe a file on this machine. Raises DataError if it is gone."""
        with read_errors(file.name):
            status = os.stat(file.path)  # noqa: PTH116
        # Programs that copy files can restore the modification time, but not the change time.
        return cls(file, status.st_size, f"{status.st_mtime_ns} {status.st_ctime_ns}", partial(parts_of, file))


@contextmanager
def reading_ahead(files: Sequence[TextFile]) -> Generator[list[TextFile]]:
    """Yield the same files, whose documents are extracted on several cores if they are read in this order."""
    with ReadAhead(text.file for text in files) as ahead:
        yield [
            replace(text, parts=partial(ahead.parts_of, text.file)) if text.file in ahead else text for text in files
        ]


class DocumentPart(NamedTuple):
    """One piece: a whole document or a part of one, in UTF-8."""

    text: bytes
    begins: bool
    """Whether a document begins with this piece."""
    ends: bool
    """Whether a document ends with this piece."""
    separators: int = 0
    """The number of separators that were removed from the file before or after this piece."""
    ignored_ends: int = 0
    """How often `END` appears in this piece of a plain text file, if the separator is another string."""


def pieces_of(
    text: TextFile, separator: str, progress: OnProgress, remarks: Remarks | None = None
) -> Generator[DocumentPart]:
    """Yield the documents of a file without their final line ends. Long ones are cut between words.

    Args:
        separator: the string that ends a document in a plain text file, or "" for none. In rows it is ordinary text.
        progress: called with numbers of bytes read.
        remarks: receives the rows that are skipped.

    Raises:
        DataError: the file cannot be read.
    """
    file_format = format_of(text.file.name)
    if separator and file_format is not None and file_format.kind is FileKind.TEXT:
        for piece in _split_at_separators(text.parts(progress, remarks), separator.encode()):
            yield piece._replace(ignored_ends=piece.text.count(END.encode()))
        return

    buffer = b""
    begins = True
    for part, ends_document in text.parts(progress, remarks):
        buffer += part
        start = 0
        while len(buffer) - start > 2 * PIECE_BYTES:
            cut = word_end(buffer, start, PIECE_BYTES)
            yield DocumentPart(buffer[start:cut], begins, ends=False)
            start = cut
            begins = False
        buffer = buffer[start:]
        if ends_document:
            yield DocumentPart(buffer.removesuffix(b"\n"), begins, ends=True)
            buffer = b""
            begins = True


def _split_at_separators(parts: Iterable[tuple[bytes, bool]], separator: bytes) -> Iterator[DocumentPart]:
    """Yield the pieces of one plain text file. Two separators in a row do not make an empty document."""
    buffer = b""
    begins = True
    separators = 0  # those that no piece has counted yet
    window = 2 * PIECE_BYTES + len(separator)
    for part, is_last_part in parts:
        buffer += part
        if is_last_part:
            buffer = buffer.removesuffix(b"\n")

        # Decide only with a full window ahead, or at the end, so that the cuts do not depend on how the file was read.
        min_remaining = 0 if is_last_part else window
        start = 0
        while len(buffer) - start > min_remaining:
            cut = buffer.find(separator, start, start + window)
            if cut >= 0:
                separators += 1
                if cut > start or not begins:
                    yield DocumentPart(buffer[start:cut], begins, ends=True, separators=separators)
                    separators = 0
                start = cut + len(separator)
                begins = True
                continue

            is_last_piece = len(buffer) - start <= window
            cut = len(buffer) if is_last_piece else word_end(buffer, start, PIECE_BYTES)
            yield DocumentPart(buffer[start:cut], begins, ends=is_last_piece, separators=separators)
            start = cut
            begins = is_last_piece
            separators = 0
        buffer = buffer[start:]

    if separators:
        yield DocumentPart(b"", begins=False, ends=False, separators=separators)


def word_end(text: bytes, start: int, size: int) -> int:
    """Return the best offset for a cut in the second half of the `size` bytes from `start`. More text must follow."""
    matches = (pattern.match(text, start + size // 2, start + size) for pattern in _CUT_PATTERNS)
    return next(match.end() for match in matches if match)
