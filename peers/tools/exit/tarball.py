"""Writes and reads the tar format of exit bundles, in which the files' names and contents determine every byte.

Such an archive has only regular files, with owner and time zero, mode 0600, and GNU long names and sizes, followed by
two empty blocks. Any tar program can open it. After the first file, which is the manifest, our reader parses no
untrusted header: it knows the next file, and compares the header with the one that this module would write.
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
    """Return the header that precedes a file's bytes."""
    info = tarfile.TarInfo(name)
    info.size = size_bytes
    info.mode = _MODE
    return info.tobuf(tarfile.GNU_FORMAT, "utf-8", "strict")


def padding(size_bytes: int) -> bytes:
    """Return the zeros that fill the last block of a file."""
    return bytes(-size_bytes % _BLOCK_BYTES)


def write_end(out: BinaryIO) -> None:
    """Write the two empty blocks that end an archive."""
    out.write(_END)


def write_member(out: BinaryIO, name: str, size_bytes: int, parts: Iterable[bytes]) -> None:
    """Write one file. The caller makes sure that the parts add up to `size_bytes`."""
    out.write(header(name, size_bytes))
    out.writelines(parts)
    out.write(padding(size_bytes))


def read_first(bundle: BinaryIO, name: str, max_bytes: int, bundle_name: str) -> bytes:
    """Return the content of the first file, which must be called `name`. Raises LineageError."""
    block = bundle.read(_BLOCK_BYTES)
    try:
        info = tarfile.TarInfo.frombuf(block, "utf-8", "strict")
    except tarfile.HeaderError, UnicodeDecodeError:
        raise LineageError(f"{bundle_name} is not a bundle: it does not begin as one") from None
    if info.name != name or block != header(name, info.size) or info.size > max_bytes:
        raise LineageError(f"{bundle_name} is not a bundle: it does not begin with {name}")

    data = bundle.read(info.size)
    if len(data) != info.size or not _read_matches(bundle, padding(info.size)):
        raise LineageError(f"{bundle_name} ends inside {name}, or bytes after it were changed")
    return data


def read_member(bundle: BinaryIO, name: str, size_bytes: int, write: Callable[[bytes], object]) -> None:
    """Pass the next file's bytes to `write`. Raises LineageError if its header or padding is not as expected."""
    if not _read_matches(bundle, header(name, size_bytes)):
        raise LineageError(f"{name}: the bytes that announce it in the bundle were changed")
    remaining_bytes = size_bytes
    while remaining_bytes:
        part = bundle.read(min(_COPY_BYTES, remaining_bytes))
        if not part:
            raise LineageError(f"{name}: the bundle ends inside it")
        write(part)
        remaining_bytes -= len(part)
    if not _read_matches(bundle, padding(size_bytes)):
        raise LineageError(f"{name}: the bytes after it in the bundle were changed")


def _read_matches(bundle: BinaryIO, expected: bytes) -> bool:
    return bundle.read(len(expected)) == expected


def read_end(bundle: BinaryIO, path: Path) -> None:
    """Read the two empty blocks at the end. Raises LineageError if they differ or if anything follows them."""
    if bundle.read(len(_END) + 1) != _END:
        raise LineageError(f"the end of {path} was changed, or something was added to it")
