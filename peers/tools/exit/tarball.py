"""Writes and reads tar files in one pass. Names and contents decide every byte of such a file.

The format has regular files only, owner and time zero, mode 0600, GNU long names and sizes, and two empty blocks at the
end. A reader knows the next file from the manifest, so it parses no untrusted header. Each header must equal the one
that this module would write. Any tar program can open the file.
"""

import tarfile
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import BinaryIO

from swarm.errors import LineageError

_BLOCK_BYTES = tarfile.BLOCKSIZE
_END = bytes(2 * _BLOCK_BYTES)
_COPY_BYTES = 1 << 20
_MODE = 0o600


def header(name: str, size_bytes: int) -> bytes:
    """The header before a file's bytes."""
    info = tarfile.TarInfo(name)
    info.size, info.mode = size_bytes, _MODE
    return info.tobuf(tarfile.GNU_FORMAT, "utf-8", "strict")


def padding(size_bytes: int) -> bytes:
    """The zeros after a file's bytes, up to the end of a block."""
    return bytes(-size_bytes % _BLOCK_BYTES)


def write_end(out: BinaryIO) -> None:
    out.write(_END)


def write_member(out: BinaryIO, name: str, size_bytes: int, parts: Iterable[bytes]) -> None:
    """Writes one file. The caller makes sure that the parts add up to `size_bytes`."""
    out.write(header(name, size_bytes))
    out.writelines(parts)
    out.write(padding(size_bytes))


def read_first(bundle: BinaryIO, name: str, max_bytes: int, what: str) -> bytes:
    """The content of the first file, which must be called `name`. Raises LineageError."""
    block = bundle.read(_BLOCK_BYTES)
    try:
        info = tarfile.TarInfo.frombuf(block, "utf-8", "strict")
    except (tarfile.HeaderError, UnicodeDecodeError):
        raise LineageError(f"{what} is not a bundle: it does not begin as one") from None
    if info.name != name or block != header(name, info.size) or info.size > max_bytes:
        raise LineageError(f"{what} is not a bundle: it does not begin with {name}")
    data = bundle.read(info.size)
    if len(data) != info.size or bundle.read(len(padding(info.size))) != padding(info.size):
        raise LineageError(f"{what} ends inside {name}, or bytes after it were changed")
    return data


def read_member(bundle: BinaryIO, name: str, size_bytes: int, take: Callable[[bytes], object]) -> None:
    """Hands the bytes of the next file to `take`. Raises LineageError if the file is not `name`, or was changed."""
    expected = header(name, size_bytes)
    if bundle.read(len(expected)) != expected:
        raise LineageError(f"{name}: the bytes that announce it in the bundle were changed")
    left = size_bytes
    while left:
        part = bundle.read(min(_COPY_BYTES, left))
        if not part:
            raise LineageError(f"{name}: the bundle ends inside it")
        take(part)
        left -= len(part)
    if bundle.read(len(padding(size_bytes))) != padding(size_bytes):
        raise LineageError(f"{name}: the bytes after it in the bundle were changed")


def read_end(bundle: BinaryIO, path: Path) -> None:
    """Reads the two empty blocks at the end. Raises LineageError if they differ or if anything follows them."""
    if bundle.read(len(_END) + 1) != _END:
        raise LineageError(f"the end of {path} was changed, or something was added to it")
