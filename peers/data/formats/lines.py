"""Unpacks and decodes the text of a data file while it is read. A DataError names the file and the line."""

import io
from collections.abc import Iterator
from itertools import chain
from typing import BinaryIO

from peers.data.formats.compressed import DecompressionError, chunks
from swarm.errors import DataError
from swarm.sovereignty.files.formats import Packed
from swarm.text.decoding import NotTextError, decode_chunks, is_encoding

MAX_CHARACTERS = 2**26
"""Limit for one document or line, which must be in memory at once. The Bible has four million."""


def text_parts(file: BinaryIO, name: str, packed: Packed, encoding: str) -> Iterator[str]:
    """The whole text in order, about a million characters at a time, cut anywhere. Line ends stay unchanged.

    Raises:
        DataError: the file cannot be unpacked, or is not text in this encoding.
    """
    if encoding and not is_encoding(encoding):
        raise DataError(f"{name}: no encoding is called {encoding!r}; cp1250 is one")
    line = 1
    try:
        for part in decode_chunks(chunks(file, packed), encoding):
            line += part.count("\n")
            yield part
    except DecompressionError as error:
        raise DataError(f"{name}, line {line}: {error}") from None
    except NotTextError as error:
        remedy = f': save it as UTF-8, or set encoding = "{error.likely}" for it in the policy' if error.likely else ""
        if error.likely == "utf-8":
            remedy = ": label it in a data set without `encoding`"
        raise DataError(f"{name}, {error}{remedy}") from None
    except OSError as error:
        raise DataError(f"{name} cannot be read: {error.strerror or error}") from None


def lines_of(parts: Iterator[str], name: str) -> Iterator[str]:
    """The lines with their ends, from any system. Raises DataError for a line that is too long."""
    number, size = 1, 0
    unfinished: list[str] = []
    held = ""  # "\r" at the end of a part may be half of a line's end
    for part in chain(parts, [""]):
        text = held + part
        held = "\r" if part and text.endswith("\r") else ""
        for piece in io.StringIO(text.removesuffix(held), newline=""):
            unfinished.append(piece)
            size += len(piece)
            if size > MAX_CHARACTERS:
                raise DataError(f"{name}, line {number}: longer than {MAX_CHARACTERS:,} characters")
            if piece.endswith(("\n", "\r")):
                yield "".join(unfinished)
                number, size = number + 1, 0
                unfinished.clear()
    if unfinished:
        yield "".join(unfinished)
