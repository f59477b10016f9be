"""Reads the text that is to be packed, in pieces of limited size. The pieces depend on the text alone.

A piece is the unit of work of one core. So one huge document uses all cores, and no more memory than many small ones.
"""

import os
import re
from collections.abc import Callable, Generator, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from peers.data.formats.remarks import Remarks
from peers.data.gather import DataFile, Parts, parts_of
from peers.data.text import read_errors
from swarm.sovereignty.files.formats import FileKind, format_of

END = "<|endoftext|>"
"""The usual separator of documents in plain text, and the boundary of a new tokenizer."""
PIECE_BYTES = 2**15
_CUTS = (
    re.compile(rb"(?s).*\S(?= \S)"),
    re.compile(rb"(?s).*\S\r?\n(?=\S)"),
    re.compile(rb"(?s).*(?=\xe3\x80[\x81\x82]|\xef\xbc\x8c)"),  # before a Chinese or Japanese comma or full stop
    re.compile(rb"(?s).*\S(?=\s)"),
    re.compile(rb"(?s).*(?=[^\x80-\xbf])"),  # between any two characters
)
"""Places for a cut, best first. Tokenizers themselves split text at the first three, so the tokens stay the same."""

OnProgress = Callable[[int], None]


@dataclass(frozen=True)
class TextFile:
    """A data file on this machine or elsewhere."""

    file: DataFile
    size_bytes: int
    stamp: str
    """Changes whenever the content changes."""
    parts: Callable[[OnProgress, Remarks | None], Parts]
    """Reads the file from its beginning, like `parts_of`."""

    @classmethod
    def on_disk(cls, file: DataFile) -> "TextFile":
        """Raises DataError if the file is gone."""
        with read_errors(file.name):
            status = os.stat(file.path)  # noqa: PTH116
        # Copying programs restore the time of modification. None can restore the time of the last change.
        return cls(file, status.st_size, f"{status.st_mtime_ns} {status.st_ctime_ns}", partial(parts_of, file))


class DocumentPart(NamedTuple):
    """A document, or a part of one, in UTF-8."""

    text: bytes
    begins: bool
    ends: bool
    separators: int = 0
    """Separators that the file had in front of this piece, or behind it."""
    idle_ends: int = 0
    """How often `END` stands in this piece of a plain text, where the separator is another string."""


def pieces_of(
    text: TextFile, separator: str, progress: OnProgress, remarks: Remarks | None = None
) -> Generator[DocumentPart]:
    """The documents of a file without their last line end. Long ones are cut between words.

    Args:
        separator: ends a document in a plain text file; empty for none. In rows it is text.
        progress: called with numbers of bytes read.
        remarks: gets the rows that are skipped.

    Raises:
        DataError: the file cannot be read.
    """
    form = format_of(text.file.name)
    if separator and form is not None and form.kind is FileKind.TEXT:
        for piece in _separated(text.parts(progress, remarks), separator.encode()):
            yield piece._replace(idle_ends=piece.text.count(END.encode()))
        return
    held, begins = b"", True
    for part, ends in text.parts(progress, remarks):
        held += part
        start = 0
        while len(held) - start > 2 * PIECE_BYTES:
            cut = word_end(held, start, PIECE_BYTES)
            yield DocumentPart(held[start:cut], begins, False)
            start, begins = cut, False
        held = held[start:]
        if ends:
            yield DocumentPart(held.removesuffix(b"\n"), begins, True)
            held, begins = b"", True


def _separated(parts: Iterable[tuple[bytes, bool]], separator: bytes) -> Iterator[DocumentPart]:
    """The pieces of one plain text. No document is made of the nothing between two separators."""
    held, begins, unsaid = b"", True, 0
    reach = 2 * PIECE_BYTES + len(separator)
    for part, ends in parts:
        held = (held + part).removesuffix(b"\n") if ends else held + part
        start = 0
        while len(held) - start > (0 if ends else reach):
            cut = held.find(separator, start, start + reach)
            if cut >= 0:
                unsaid += 1
                if cut > start or not begins:
                    yield DocumentPart(held[start:cut], begins, True, unsaid)
                    unsaid = 0
                start, begins = cut + len(separator), True
                continue
            is_last = len(held) - start <= reach
            cut = len(held) if is_last else word_end(held, start, PIECE_BYTES)
            yield DocumentPart(held[start:cut], begins, is_last, unsaid)
            start, begins, unsaid = cut, is_last, 0
        held = held[start:]
    if unsaid:
        yield DocumentPart(b"", False, False, unsaid)


def word_end(text: bytes, start: int, size: int) -> int:
    """The best place for a cut in the second half of `size` bytes from `start`. The text must be longer."""
    return next(found.end() for cut in _CUTS if (found := cut.match(text, start + size // 2, start + size)))
