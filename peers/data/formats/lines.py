"""Streams the text of a data file, decompressed and decoded, in parts or in lines. Errors name the file and line."""

import io
from collections.abc import Iterator
from itertools import chain
from typing import BinaryIO

from peers.documents.compressed import DecompressionError, chunks
from swarm.errors import DataError
from swarm.sovereignty.files.formats import Packed
from swarm.text.decoding import NotTextError, decode_chunks, is_encoding

MAX_CHARACTERS = 2**26
"""The limit for one document or line, which must be in memory at once. The Bible has four million."""


def text_parts(file: BinaryIO, name: str, packed: Packed, encoding: str) -> Iterator[str]:
    """Yield a file's text in parts of about a million characters, which are cut anywhere. Line ends stay unchanged.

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
        raise DataError(f"{name}, {error}{_encoding_remedy(error)}") from None
    except OSError as error:
        raise DataError(f"{name} cannot be read: {error.strerror or error}") from None


def _encoding_remedy(error: NotTextError) -> str:
    if error.likely:
        return f': save it as UTF-8, or set encoding = "{error.likely}" for it in the policy'
    return ""


def lines_of(parts: Iterator[str], name: str) -> Iterator[str]:
    """Yield the lines in a text's parts with their ends: LF, CRLF or CR. Raises DataError if one is too long."""
    line_number = 1
    line_size = 0
    line_pieces: list[str] = []
    pending = ""  # a "\r" at the end of a part is held back, because it may be the first half of "\r\n"
    for part in chain(parts, [""]):
        text = pending + part
        pending = "\r" if part and text.endswith("\r") else ""
        for piece in io.StringIO(text.removesuffix(pending), newline=""):
            line_pieces.append(piece)
            line_size += len(piece)
            if line_size > MAX_CHARACTERS:
                raise DataError(f"{name}, line {line_number}: longer than {MAX_CHARACTERS:,} characters")
            if piece.endswith(("\n", "\r")):
                yield "".join(line_pieces)
                line_number += 1
                line_size = 0
                line_pieces.clear()
    if line_pieces:
        yield "".join(line_pieces)
