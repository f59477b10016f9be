"""Appends signed statements to files, one JSON line each, and reads them back.

A line torn by a crash is closed before the next one is written, and readers skip it. Every error of the disk is a
StateError that names the file.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, TypeVar

from swarm.errors import ProtocolError, disk_errors
from swarm.sovereignty.signed import Signed, decode_line, encode_line

T = TypeVar("T")
_BLOCK_BYTES = 64 * 1024


def ends_inside_a_line(file: BinaryIO) -> bool:
    """Whether a crash has torn the last line. Leaves the file at its end."""
    if file.seek(0, os.SEEK_END) == 0:
        return False
    file.seek(-1, os.SEEK_END)
    return file.read(1) != b"\n"


def append(path: Path, statements: Iterable[Signed]) -> None:
    """Adds statements at the end of a file, and makes the file if it is missing. Raises StateError."""
    with disk_errors(path), path.open("ab+") as file:
        file.write(b"\n" * ends_inside_a_line(file) + b"".join(map(encode_line, statements)))


def replace(path: Path, statements: Iterable[Signed]) -> None:
    """Makes these the only statements in a file, in one step. Raises StateError."""
    beside = path.with_name(path.name + ".new")
    with disk_errors(path):
        beside.write_bytes(b"".join(map(encode_line, statements)))
        beside.rename(path)


def read(path: Path, offset: int = 0) -> Iterator[Signed]:
    """The statements in a file from a byte on, signatures not yet checked; none without a file. Raises StateError."""
    with disk_errors(path), suppress(FileNotFoundError), path.open("rb") as lines:
        lines.seek(offset)
        for line in lines:
            with suppress(ProtocolError):
                yield decode_line(line)


def read_verified(path: Path, of: Callable[[Signed], T], offset: int = 0) -> Iterator[tuple[Signed, T]]:
    """The statements in a file with what `of` reads in them; damaged ones are skipped. Raises StateError."""
    for signed in read(path, offset):
        with suppress(ProtocolError):
            yield signed, of(signed)


def newest_first(path: Path, of: Callable[[Signed], T]) -> Iterator[tuple[Signed, T]]:
    """As `read_verified`, from the end of the file. Only as much is read as the caller takes."""
    rest = b""
    for end in range(size_bytes(path), 0, -_BLOCK_BYTES):
        start = max(0, end - _BLOCK_BYTES)
        with disk_errors(path), path.open("rb") as file:
            file.seek(start)
            lines = (file.read(end - start) + rest).split(b"\n")
        rest = lines.pop(0) if start else b""  # it may begin in the block before
        for line in reversed(lines):
            with suppress(ProtocolError):
                signed = decode_line(line)
                yield signed, of(signed)


def size_bytes(path: Path) -> int:
    """0 where there is no file. Raises StateError."""
    with disk_errors(path):
        return path.stat().st_size if path.exists() else 0


def count(path: Path) -> int:
    """Lines in a file; 0 where there is none. Raises StateError."""
    with disk_errors(path):
        return path.read_bytes().count(b"\n") if path.exists() else 0
