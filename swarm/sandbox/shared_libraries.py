"""Finds the shared libraries that programs load from outside the system's folders, on Linux.

Spack, Nix and Homebrew give each library a prefix of its own, and record those of its dependencies in its *RPATH*. An
RPATH can name any folder, even a home folder, so the result lists single libraries and never their folders.
"""

import os
import re
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

_LIBRARY_NAME = re.compile(r"(lib|ld).*\.so(\.[\w.-]+)?")
_ELF_MAGIC = b"\x7fELF\x02\x01"
"""Begins a 64-bit, little-endian ELF file. The sandbox runs on no other kind of machine."""
_FILE_HEADER = struct.Struct("<32xQ16xH")
"""The offset and the number of the segments' headers."""
_SEGMENT_HEADER = struct.Struct("<I4xQQ8xQ16x")
_DYNAMIC_ENTRY = struct.Struct("<qQ")
_MAX_STRING_BYTES = 1 << 16

# The kinds of segments, and the tags of the dynamic segment's entries, as in elf.h.
_PT_LOAD = 1
_PT_DYNAMIC = 2
_PT_INTERP = 3
_DT_NEEDED = 1
_DT_STRTAB = 5
_DT_RPATH = 15
_DT_RUNPATH = 29


class _Segment(NamedTuple):
    kind: int
    offset: int
    address: int
    size_bytes: int


def loaded_files() -> set[Path]:
    """Return the program and the libraries whose code this process has mapped."""
    paths: set[str] = set()
    with suppress(OSError):
        for line in Path("/proc/self/maps").read_bytes().splitlines():
            _addresses, permissions, *_, name = line.split(maxsplit=5)
            if b"x" in permissions and name.startswith(b"/"):
                paths.add(os.fsdecode(name))
    return set(map(Path, paths))


def find_libraries(binaries: Iterable[Path], system: Iterable[str]) -> list[Path]:
    """Return the libraries that these programs and libraries may load, directly or through other libraries.

    That includes all neighbours of a library, since many load their neighbours by name while they run. The folders
    below `system` are not searched.
    """
    system_folders = tuple(f"{folder}/" for folder in system)
    pending: set[Path] = set()
    for binary in binaries:
        pending.update(_search_folders(binary))
        if _LIBRARY_NAME.fullmatch(binary.name):
            pending.add(binary.parent)

    searched: set[Path] = set()
    libraries: list[Path] = []
    while pending:
        folder = pending.pop()
        searched.add(folder)
        if f"{folder}/".startswith(system_folders):
            continue
        for library in _libraries_in(folder):
            libraries.append(library)
            pending.update(_search_folders(library) - searched)
    return sorted(libraries)


def _libraries_in(folder: Path) -> list[Path]:
    try:
        return [path for path in folder.iterdir() if _LIBRARY_NAME.fullmatch(path.name) and _is_elf(path)]
    except OSError:
        return []


def _is_elf(path: Path) -> bool:
    with suppress(OSError):
        if path.is_file():  # Opening a named pipe would block.
            with path.open("rb") as file:
                return file.read(len(_ELF_MAGIC)) == _ELF_MAGIC
    return False


def _search_folders(binary: Path) -> set[Path]:
    """Return the folders in which a binary looks for libraries, or none if it cannot be read."""
    if not _is_elf(binary):
        return set()
    try:
        with binary.open("rb") as file:
            entries = list(_read_search_path(file))
    except OSError, ValueError, OverflowError, MemoryError, struct.error:  # The file is damaged.
        return set()

    # $ORIGIN is the binary's folder. For a link, that is the link's in a library, and the target's in a program.
    origins = {os.path.realpath(binary.parent), str(Path(os.path.realpath(binary)).parent)}
    folders: set[Path] = set()
    for entry in entries:
        for origin in origins:
            expanded = entry.replace("${ORIGIN}", origin).replace("$ORIGIN", origin)
            if expanded.startswith("/"):  # A relative one would mean the user's working folder.
                folders.add(Path(os.path.normpath(expanded)))
    return folders


def _read_search_path(file: BinaryIO) -> Iterator[str]:
    """Yield an ELF file's RPATH, and the folders of its loader and of the libraries that it names by their paths."""
    headers_offset, count = _FILE_HEADER.unpack(_read(file, 0, _FILE_HEADER.size))
    headers = _read(file, headers_offset, count * _SEGMENT_HEADER.size)
    segments = [_Segment(*fields) for fields in _SEGMENT_HEADER.iter_unpack(headers)]

    entries: list[tuple[int, int]] = []
    for segment in segments:
        if segment.kind == _PT_INTERP:
            yield _read_string(file, segment.offset).rpartition("/")[0]
        elif segment.kind == _PT_DYNAMIC:
            entries += _DYNAMIC_ENTRY.iter_unpack(_read(file, segment.offset, segment.size_bytes))

    strings_address = dict(entries).get(_DT_STRTAB)
    if strings_address is None:  # The file is linked statically.
        return
    strings_offset = _file_offset(segments, strings_address)
    for tag, value in entries:
        if tag in (_DT_RPATH, _DT_RUNPATH):
            yield from _read_string(file, strings_offset + value).split(":")
        elif tag == _DT_NEEDED:
            yield _read_string(file, strings_offset + value).rpartition("/")[0]


def _file_offset(segments: Iterable[_Segment], address: int) -> int:
    for segment in segments:
        if segment.kind == _PT_LOAD and 0 <= address - segment.address < segment.size_bytes:
            return segment.offset + address - segment.address
    raise ValueError(f"no segment contains the address {address:#x}")


def _read_string(file: BinaryIO, offset: int) -> str:
    text, _, _ = _read(file, offset, _MAX_STRING_BYTES).partition(b"\0")
    return os.fsdecode(text)


def _read(file: BinaryIO, offset: int, size_bytes: int) -> bytes:
    file.seek(offset)
    return file.read(size_bytes)
