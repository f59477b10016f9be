"""Lists a data folder: data files with their formats, and files that are left out. Reads no data.

Nothing outside the folder is reached: a link that leads out is refused, and linked folders are not entered. Hidden
folders are entered only if a policy names one.
"""

import errno
import os
import stat
from dataclasses import dataclass
from pathlib import Path

from swarm.errors import DataError, UsageError
from swarm.sovereignty.files.formats import Format, format_of
from swarm.sovereignty.files.left_out import HIDDEN, NO_FILE, LeftOut, unknown_format
from swarm.written import LFS_POINTER, pointed_bytes

_POINTER_BYTES = range(120, 200)
"""The sizes that a pointer of Git LFS can have. Other files of unknown formats stay closed."""


@dataclass(frozen=True, slots=True)
class DataFile:
    """A file of a known format."""

    path: Path
    name: str
    """Path below the folder, with "/" between its parts."""
    format: Format
    size_bytes: int
    inode: tuple[int, int]
    """Device and inode, which are the same for two names of one file."""


@dataclass(frozen=True, slots=True)
class Listing:
    files: tuple[DataFile, ...]
    left_out: tuple[LeftOut, ...]


def list_folder(folder: Path, *, enter_hidden: bool) -> Listing:
    """Everything below a folder, sorted by path.

    Raises:
        UsageError: the folder does not exist.
        DataError: it is no folder, a part of it cannot be read, or a link leads out of it.
    """
    if not folder.exists():
        raise UsageError(f"data folder {folder} does not exist")
    if not folder.is_dir():
        raise DataError(f"{folder} is not a folder")
    root = os.path.realpath(folder)
    files: list[DataFile] = []
    left_out: list[LeftOut] = []
    waiting = [("", folder)]
    while waiting:
        above, place = waiting.pop()
        for entry in _entries(place):
            path = place / entry.name
            if entry.is_symlink() and not Path(os.path.realpath(path)).is_relative_to(root):
                raise DataError(f"{path} is a link that leads out of the data folder: copy the files, as `cp -rL` does")
            if entry.is_dir(follow_symlinks=False):
                if enter_hidden or not entry.name.startswith("."):
                    waiting.append((f"{above}{entry.name}/", path))
                else:
                    left_out.append(LeftOut(path, HIDDEN))
                continue
            found = _look_at(entry, path, above + entry.name)
            if isinstance(found, DataFile):
                files.append(found)
            else:
                left_out.append(found)
    files.sort(key=lambda file: file.path.parts)  # the order of paths, several times faster
    left_out.sort(key=lambda each: each.path.parts)
    return Listing(tuple(files), tuple(left_out))


def _entries(place: Path) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(place) as entries:
            return list(entries)
    except OSError as error:
        raise DataError(f"cannot read {place}: {error.strerror}") from None


def _look_at(entry: os.DirEntry[str], path: Path, name: str) -> DataFile | LeftOut:
    try:
        status = entry.stat()
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ELOOP):
            return LeftOut(path, "a link to nothing")
        raise DataError(f"cannot read {path}: {error.strerror}") from None
    if stat.S_ISDIR(status.st_mode):
        return LeftOut(path, "a linked folder")
    if not stat.S_ISREG(status.st_mode):
        return LeftOut(path, NO_FILE)
    if entry.name.startswith("."):
        return LeftOut(path, HIDDEN)
    form = format_of(entry.name)
    if form is None:
        pointed = _pointed_bytes(path) if status.st_size in _POINTER_BYTES else None
        left_out = unknown_format(path, pointed or status.st_size)
        return left_out if pointed is None else LeftOut(path, LFS_POINTER, left_out.data_bytes)
    return DataFile(path, name, form, status.st_size, (status.st_dev, status.st_ino))


def _pointed_bytes(path: Path) -> int | None:
    try:
        return pointed_bytes(path.read_bytes())
    except OSError:
        return None  # the file is left out anyway
