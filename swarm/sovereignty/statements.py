"""Reads and writes files of signed statements (tree heads or receipts), with one JSON line for each.

A line that a crash has torn is closed before the next one is written, and readers skip it. A missing file counts as
empty, and any other disk error is raised as a `StateError` that names the file.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from swarm.errors import ProtocolError, disk_errors
from swarm.platform.files import rename_path
from swarm.sovereignty.signed import Signed, decode_line, encode_line

_BLOCK_BYTES = 64 * 1024


def ends_inside_a_line(file: BinaryIO) -> bool:
    """Return whether the file's last line lacks its newline, as after a crash. The position is left at the end."""
    if file.seek(0, os.SEEK_END) == 0:
        return False
    file.seek(-1, os.SEEK_END)
    return file.read(1) != b"\n"


def append(path: Path, statements: Iterable[Signed]) -> None:
    """Append statements to a file, which is created if necessary."""
    with disk_errors(path), path.open("ab+") as file:
        separator = b"\n" if ends_inside_a_line(file) else b""
        file.write(separator + b"".join(map(encode_line, statements)))


def replace(path: Path, statements: Iterable[Signed]) -> None:
    """Atomically replace the content of a file with these statements."""
    temporary = path.with_name(path.name + ".new")
    with disk_errors(path):
        temporary.write_bytes(b"".join(map(encode_line, statements)))
        rename_path(temporary, path)


def read(path: Path, offset: int = 0) -> Iterator[Signed]:
    """Yield the statements in a file from a byte offset onwards, without verifying their signatures."""
    with disk_errors(path), suppress(FileNotFoundError), path.open("rb") as lines:
        lines.seek(offset)
        for line in lines:
            with suppress(ProtocolError):
                yield decode_line(line)


def read_verified[T](path: Path, verify: Callable[[Signed], T], offset: int = 0) -> Iterator[tuple[Signed, T]]:
    """Yield each valid statement in a file together with its content.

    Args:
        verify: A function such as `TreeHead.read`. Statements for which it raises `ProtocolError` are skipped.
    """
    for signed in read(path, offset):
        with suppress(ProtocolError):
            yield signed, verify(signed)


def newest_first[T](path: Path, verify: Callable[[Signed], T]) -> Iterator[tuple[Signed, T]]:
    """Yield the same as `read_verified` in reverse order, reading only as much of the file as the caller consumes."""
    partial_line = b""
    for end in range(size_bytes(path), 0, -_BLOCK_BYTES):
        start = max(0, end - _BLOCK_BYTES)
        with disk_errors(path), path.open("rb") as file:
            file.seek(start)
            lines = (file.read(end - start) + partial_line).split(b"\n")

        # The block's first line may have begun in the preceding block.
        partial_line = lines.pop(0) if start > 0 else b""
        for line in reversed(lines):
            with suppress(ProtocolError):
                signed = decode_line(line)
                yield signed, verify(signed)


def size_bytes(path: Path) -> int:
    """Return the size of a file, or 0 if it does not exist."""
    with disk_errors(path):
        return path.stat().st_size if path.exists() else 0


def count(path: Path) -> int:
    """Return the number of lines in a file, or 0 if it does not exist."""
    with disk_errors(path):
        return path.read_bytes().count(b"\n") if path.exists() else 0
