"""Reads the bytes of a data file, and unpacks gzip, zstd, xz and bzip2, with only a piece of it in memory.

A file may hold several streams, as parallel packers and `cat` write them. A small file that unpacks to an endless one
is refused: text does not shrink that much.
"""

import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, BinaryIO

from swarm.sovereignty.files.formats import Packed
from swarm.text.decoding import describe_binary_file

_CHUNK_BYTES = 2**20
_READ_BYTES = 2**16
MAX_RATIO = 250
"""A file may unpack to so many times its size. With nothing but zeros, gzip reaches 1,032 times, and zstd far more."""
ALWAYS_ALLOWED_BYTES = 2**28
"""Any file may unpack to so many bytes."""
_XZ_MEMORY_BYTES = 2**27 + 2**21
"""Room for a window of 128 MiB, which is zstd's own limit. `xz -9` needs half of it."""
_TOOLS = {"gz": "gzip", "zst": "zstd", "xz": "xz", "bz2": "bzip2"}
_MARKS = {
    "gz": (b"\x1f\x8b",),
    "zst": (b"\x28\xb5\x2f\xfd", *(bytes([0x50 + kind]) + b"\x2a\x4d\x18" for kind in range(16))),  # pzstd: skippable
    "xz": (b"\xfd7zXZ\x00",),
    "bz2": (b"BZh",),
}


class DecompressionError(ValueError):
    """A packed file cannot be unpacked; the message is the cause."""


@dataclass(frozen=True)
class _Library:
    stream: Callable[[], Any]
    """Makes a decompressor for one stream."""
    file: Callable[[BinaryIO], Any]
    fault: type[Exception]


def chunks(file: BinaryIO, packed: Packed) -> Iterator[bytes]:
    """The unpacked bytes in order. Raises PackedError after the last bytes that could be unpacked."""
    if not packed:
        yield from iter(partial(file.read, _CHUNK_BYTES), b"")
        return
    found, size = bytearray(), 0
    try:
        for piece, packed_bytes in _pieces(file, packed):
            found += piece
            size += len(piece)
            if size > max(ALWAYS_ALLOWED_BYTES, MAX_RATIO * packed_bytes):
                remedy = "if you trust it, unpack it yourself"
                raise DecompressionError(
                    f"it unpacks to more than {MAX_RATIO} times its size, which is no text: {remedy}"
                )
            if len(found) >= _CHUNK_BYTES:
                yield bytes(found)
                found.clear()
    except DecompressionError:
        yield bytes(found)  # so that the error can name its line
        raise
    yield bytes(found)


def open_decompressed(file: BinaryIO, packed: Packed) -> Any:
    """A file that `chunks` has read without an error, as one that can be read at any place. Going back is slow."""
    return _library(packed).file(file)


def _pieces(file: BinaryIO, packed: Packed) -> Iterator[tuple[bytes, int]]:
    """Unpacked pieces, each with the bytes read so far.

    The file classes of `lzma` and `bz2` end without an error at a damaged later stream, so this loop takes their place.
    """
    data = file.read(_READ_BYTES)
    count = len(data)
    _require_mark(data, packed)
    library = _library(packed)
    while data:
        stream = library.stream()
        while not stream.eof:
            try:
                piece = stream.decompress(data, _CHUNK_BYTES)
            except library.fault as error:
                raise DecompressionError(_cause(error, packed)) from None
            yield piece, count
            data = getattr(stream, "unconsumed_tail", b"")  # only zlib hands its input back
            if not (piece or data or stream.eof):
                if not (data := file.read(_READ_BYTES)):
                    raise DecompressionError("the packed file is cut off: copy or download it again")
                count += len(data)
        data = stream.unused_data.lstrip(b"\0")  # zeros may pad a stream
        while not data and (more := file.read(_READ_BYTES)):
            data, count = more.lstrip(b"\0"), count + len(more)


def _require_mark(first: bytes, packed: Packed) -> None:
    if not first and packed != "gz":  # gzip itself takes an empty file
        raise DecompressionError("the packed file is empty: copy or download it again")
    if any(mark.startswith(first[: len(mark)]) for mark in _MARKS[packed]):
        return
    lack = f"the file is not packed with {_TOOLS[packed]}, whatever its name says"
    if real := next((each for each, marks in _MARKS.items() if first.startswith(marks)), ""):
        raise DecompressionError(f"{lack}, but with {_TOOLS[real]}: let its name end in .{real}")
    if what := describe_binary_file(first):
        raise DecompressionError(f"no text, but {what}")
    if first.lstrip().lower().startswith((b"<!doctype html", b"<html")):
        raise DecompressionError(f"{lack}, but a web page: download it again")
    raise DecompressionError(f"{lack}: take the last ending off the name")


def _cause(error: Exception, packed: Packed) -> str:
    if "too much memory" in str(error) or "Memory usage limit" in str(error):
        options = "`zstd --long` or `zstd --ultra`" if packed == "zst" else "a larger dictionary than that of `xz -9`"
        return f"it is packed with a window of more than 128 MiB: repack it without {options}"
    return f"the packed file is damaged, and {_TOOLS[packed]} cannot unpack it: copy or download it again"


def _library(packed: Packed) -> _Library:
    try:
        match packed:
            case "xz":
                import lzma

                stream = partial(lzma.LZMADecompressor, lzma.FORMAT_XZ, _XZ_MEMORY_BYTES)
                return _Library(stream, lzma.LZMAFile, lzma.LZMAError)
            case "bz2":
                import bz2

                return _Library(bz2.BZ2Decompressor, bz2.BZ2File, OSError)
            case "zst":
                return _Library(_zstd().ZstdDecompressor, _zstd().ZstdFile, _zstd().ZstdError)
            case _:
                import gzip
                import zlib

                return _Library(partial(zlib.decompressobj, 16 + zlib.MAX_WBITS), gzip.open, zlib.error)
    except ImportError:
        raise DecompressionError(f"this Python was built without {_TOOLS[packed]}: unpack the file yourself") from None


def _zstd() -> Any:
    if sys.version_info >= (3, 14):
        from compression import zstd
    else:
        from backports import zstd

    return zstd
