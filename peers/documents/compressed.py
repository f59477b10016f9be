"""Streams the bytes of a data file, and decompresses gzip, zstd, xz and bzip2 with only a piece in memory at a time.

A file may hold several streams, as parallel compressors and `cat` write them. A decompression bomb, which is a small
file that expands enormously, is refused, since no real text shrinks that much.

Throughout, `packed` is the suffix of the file's compression, such as "gz", and is empty for an uncompressed file.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any, BinaryIO

from swarm.sovereignty.files.formats import Packed
from swarm.text.decoding import describe_binary_file

_CHUNK_BYTES = 2**20
_READ_BYTES = 2**16
MAX_RATIO = 250
"""A file may expand to this many times its size. With nothing but zeros, gzip reaches 1,032, and zstd far more."""
ALWAYS_ALLOWED_BYTES = 2**28
"""Any file may expand to this many bytes, whatever the ratio."""
_XZ_MEMORY_BYTES = 2**27 + 2**21
"""Enough memory for a window of 128 MiB, which is zstd's own limit. `xz -9` needs half of that."""
_TOOLS = {"gz": "gzip", "zst": "zstd", "xz": "xz", "bz2": "bzip2"}
_ZSTD_SKIPPABLE_FRAMES = tuple(bytes([0x50 + kind]) + b"\x2a\x4d\x18" for kind in range(16))  # pzstd begins with one
_MAGIC_NUMBERS = {
    "gz": (b"\x1f\x8b",),
    "zst": (b"\x28\xb5\x2f\xfd", *_ZSTD_SKIPPABLE_FRAMES),
    "xz": (b"\xfd7zXZ\x00",),
    "bz2": (b"BZh",),
}


class DecompressionError(ValueError):
    """A compressed file cannot be decompressed. The message gives the cause, and the caller adds the file's name."""


@dataclass(frozen=True)
class _Library:
    """The parts of a compression library that this module uses."""

    new_decompressor: Callable[[], Any]
    """Creates a decompressor for one stream."""
    open_file: Callable[[BinaryIO], Any]
    error_type: type[Exception]


def chunks(file: BinaryIO, packed: Packed) -> Iterator[bytes]:
    """Yield a file's decompressed bytes. A DecompressionError is raised after the last bytes that could be read."""
    if not packed:
        yield from iter(partial(file.read, _CHUNK_BYTES), b"")
        return

    buffer = bytearray()
    total_bytes = 0
    try:
        for piece, compressed_bytes in _decompress(file, packed):
            buffer += piece
            total_bytes += len(piece)
            if total_bytes > max(ALWAYS_ALLOWED_BYTES, MAX_RATIO * compressed_bytes):
                raise DecompressionError(
                    f"it unpacks to more than {MAX_RATIO} times its size, which is no text: "
                    "if you trust it, unpack it yourself"
                )
            if len(buffer) >= _CHUNK_BYTES:
                yield bytes(buffer)
                buffer.clear()
    except DecompressionError:
        yield bytes(buffer)  # so that the caller can count the lines up to the error
        raise
    yield bytes(buffer)


def open_decompressed(file: BinaryIO, packed: Packed) -> Any:
    """Return a seekable view of a compressed file that `chunks` has already checked. Seeking backwards is slow."""
    return _library(packed).open_file(file)


def _decompress(file: BinaryIO, packed: Packed) -> Iterator[tuple[bytes, int]]:
    """Yield decompressed pieces, each with the number of compressed bytes read so far.

    This loop replaces the file classes of `lzma` and `bz2`, which end without an error at a damaged later stream.
    """
    data = file.read(_READ_BYTES)
    read_bytes = len(data)
    _check_magic_number(data, packed)
    library = _library(packed)
    while data:
        decompressor = library.new_decompressor()
        while not decompressor.eof:
            try:
                piece = decompressor.decompress(data, _CHUNK_BYTES)
            except library.error_type as error:
                raise DecompressionError(_explain(error, packed)) from None
            yield piece, read_bytes

            data = getattr(decompressor, "unconsumed_tail", b"")  # only zlib hands its input back
            needs_input = not (piece or data or decompressor.eof)
            if needs_input:
                data = file.read(_READ_BYTES)
                if not data:
                    raise DecompressionError("the packed file is cut off: copy or download it again")
                read_bytes += len(data)

        # Look for another stream, skipping any zeros that pad this one.
        data = decompressor.unused_data.lstrip(b"\0")
        while not data:
            more = file.read(_READ_BYTES)
            if not more:
                return
            data = more.lstrip(b"\0")
            read_bytes += len(more)


def _check_magic_number(beginning: bytes, packed: Packed) -> None:
    """Raise DecompressionError, with a guess at what the file really is, unless it begins as its suffix promises."""
    if not beginning and packed != "gz":  # gzip itself accepts an empty file
        raise DecompressionError("the packed file is empty: copy or download it again")
    if any(magic.startswith(beginning[: len(magic)]) for magic in _MAGIC_NUMBERS[packed]):
        return

    problem = f"the file is not packed with {_TOOLS[packed]}, whatever its name says"
    for suffix, magic_numbers in _MAGIC_NUMBERS.items():
        if beginning.startswith(magic_numbers):
            raise DecompressionError(f"{problem}, but with {_TOOLS[suffix]}: let its name end in .{suffix}")
    actual_kind = describe_binary_file(beginning)
    if actual_kind:
        raise DecompressionError(f"no text, but {actual_kind}")
    if beginning.lstrip().lower().startswith((b"<!doctype html", b"<html")):
        raise DecompressionError(f"{problem}, but a web page: download it again")
    raise DecompressionError(f"{problem}: take the last ending off the name")


def _explain(error: Exception, packed: Packed) -> str:
    if "too much memory" in str(error) or "Memory usage limit" in str(error):
        options = "`zstd --long` or `zstd --ultra`" if packed == "zst" else "a larger dictionary than that of `xz -9`"
        return f"it is packed with a window of more than 128 MiB: repack it without {options}"
    return f"the packed file is damaged, and {_TOOLS[packed]} cannot unpack it: copy or download it again"


def _library(packed: Packed) -> _Library:
    """Import the library for a kind of compression. Raises DecompressionError if this Python lacks it."""
    try:
        match packed:
            case "xz":
                import lzma

                new_decompressor = partial(lzma.LZMADecompressor, lzma.FORMAT_XZ, _XZ_MEMORY_BYTES)
                return _Library(new_decompressor, lzma.LZMAFile, lzma.LZMAError)
            case "bz2":
                import bz2

                return _Library(bz2.BZ2Decompressor, bz2.BZ2File, OSError)
            case "zst":
                from compression import zstd

                return _Library(zstd.ZstdDecompressor, zstd.ZstdFile, zstd.ZstdError)
            case _:
                import gzip
                import zlib

                gzip_wbits = 16 + zlib.MAX_WBITS  # adding 16 makes zlib expect a gzip header
                return _Library(partial(zlib.decompressobj, gzip_wbits), gzip.open, zlib.error)
    except ImportError:
        raise DecompressionError(f"this Python was built without {_TOOLS[packed]}: unpack the file yourself") from None
