"""Finds weights by the charter's digests: in folders of this machine, at the Hugging Face hub, or at other peers.

`find` returns the first of several locations whose weights have the digest. It serves for initial weights, and for
frozen weights that are used where they are.

`fill` asks sources in order until a folder is complete. The list of contents that the charter names gives each file's
size and digest, and a file gets its name in the folder only once it has both. So no source needs to be trusted, and
each continues where another has stopped. `lora/frozen_sources.py` decides who asks which sources. This
module has those that are local folders, and `hub_source.py` has the hub.

Files are identified by their `number` in that list. A *part* is a file that is still being written, and a *fault* is a
sentence on why a source did not give a file. The callback `count` is called with the number of bytes just processed.
"""

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from swarm.corpora import frozen
from swarm.corpora.contents import CONTENTS_NAME, Count, File, describe_file, ignore_count, pieces_of
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError, StateError, TapestryError
from swarm.platform.files import clone_content, remove_file, rename_path
from swarm.storage.disk import disk_errors
from swarm.text.escaping import printable

MISSING = "is missing"

Source = Callable[[CorpusFolder], list[str]]
"""A function that adds to a folder those of the missing files that it has, and returns its faults as sentences."""


def find[Location, Weights](
    locations: Iterable[Location], check: Callable[[Location], Weights], report: Callable[[str], None]
) -> Weights | None:
    """Return `check(location)` for the first location where it raises no TapestryError. Each error is reported."""
    for location in locations:
        try:
            return check(location)
        except TapestryError as error:
            report(str(error))
    return None


def require_whole(folder: CorpusFolder, location: Path) -> Path:
    """Return `location` if it has all files that `folder` lists. This is a check for `find`, and raises ModelError."""
    for file in folder.files:
        fault = find_fault(location / file.name, file)
        if fault:
            raise ModelError(fault)
    return location


def fill(folder: CorpusFolder, sources: Iterable[Source], report: Callable[[str], None]) -> bool:
    """Ask the sources in order, and report their faults, until the folder is complete. Return whether it is.

    Raises:
        StateError: The disk refuses, or is too small.
    """
    for source in sources:
        if not folder.lacking():
            break
        for fault in source(folder):
            report(fault)
    return not folder.lacking()


def find_fault(path: Path, file: File, count: Count = ignore_count) -> str:
    """Return a sentence on how a file differs from the charter's, or "" if it does not."""
    try:
        size_bytes = path.stat().st_size
        if size_bytes != file.bytes:
            return f"{path} has {size_bytes:,} bytes, and the charter's has {file.bytes:,}"
        is_same = describe_file(file.name, pieces_of(path), count) == file
    except FileNotFoundError:
        return f"{path} {MISSING}"
    except OSError as error:
        return f"{path} cannot be read ({error.strerror})"
    return "" if is_same else f"{path} has other content than the charter's"


def clean(folder: CorpusFolder, count: Count) -> list[str]:
    """Remove all from a peer's folder but the charter's files and unfinished ones. Return the faults of damaged files.

    Raises:
        StateError: The disk refuses, or the folder is the user's own.
    """
    _refuse_foreign_folder(folder)
    CorpusFolder.begin(folder.path, folder.encoded)
    files = {file.name: file for file in folder.files}
    bookkeeping = {CONTENTS_NAME, *(folder.part(number).name for number in range(len(files)))}

    faults: list[str] = []
    with disk_errors(folder.path):
        for path in sorted(folder.path.iterdir()):
            if path.name in bookkeeping or path.is_dir():
                continue
            # transformers might load a stray file, and a sandbox shows nothing behind a symbolic link.
            if path.name not in files or path.is_symlink():
                remove_file(path)
                continue
            fault = find_fault(path, files[path.name], count)
            if fault:
                faults.append(fault)
                remove_file(path)
    return faults


def _refuse_foreign_folder(folder: CorpusFolder) -> None:
    """Refuse a model folder that a user has linked, mounted or moved here, since `clean` would delete its files."""
    with disk_errors(folder.path):
        names = {path.name for path in folder.path.glob("[!.]*") if not path.is_dir()}
    listed = {file.name for file in folder.files}
    foreign = {name for name in names - listed if not name.startswith(CONTENTS_NAME)}
    if foreign and CONTENTS_NAME not in names:
        raise StateError(
            f"{folder.path} holds {printable(min(foreign))}, and this folder is only for checked frozen weights: put "
            "that model elsewhere, and give it to `tapestry join --adopt`"
        )


def from_folder(source: Path, count: Count, folder: CorpusFolder) -> list[str]:
    """Take the missing files from a model folder, each as a reflink, or else a hard link, or else a copy."""
    return _take_files(source, folder, folder.lacking(), count, _clone_file)


def link_to(source: Path, numbers: Sequence[int], count: Count, folder: CorpusFolder) -> list[str]:
    """Take some files as symbolic links. A bootstrap node has no sandbox, and may lack the space for copies."""
    return _take_files(source, folder, numbers, count, _symlink_file)


def files_to_relink(source: Path, folder: CorpusFolder) -> list[int]:
    """Return the numbers of the files that are missing, or that are links to another folder than `source`."""

    def points_elsewhere(link: Path) -> bool:
        return link.is_symlink() and link.readlink() != (source / link.name).absolute()

    return [
        number
        for number, file in enumerate(folder.files)
        if not folder.has(number) or points_elsewhere(folder.path / file.name)
    ]


def _take_files(
    source: Path,
    folder: CorpusFolder,
    numbers: Sequence[int],
    count: Count,
    put: Callable[[Path, CorpusFolder, int, Count], None],
) -> list[str]:
    """Check some files of `source`, `put` the right ones into the folder, and return the faults of the others."""
    faults: list[str] = []
    for number in numbers:
        file = folder.files[number]
        fault = find_fault(source / file.name, file, count)
        if fault:
            faults.append(fault)
            continue
        with disk_errors(folder.path):
            folder.path.mkdir(exist_ok=True)
            put(source / file.name, folder, number, count)
    return faults


def _clone_file(source: Path, folder: CorpusFolder, number: int, count: Count) -> None:
    """Put a file into the folder in the cheapest way that the file system allows."""
    target = folder.path / folder.files[number].name
    part = folder.part(number)
    with suppress(OSError), source.open("rb") as old, part.open("wb") as new:
        clone_content(old.fileno(), new.fileno())
        rename_path(part, target)
        return

    remove_file(part, missing_ok=True)
    with suppress(OSError):
        # Link under the final name. A download writes to the part, and would change the user's file through the link.
        os.link(source.resolve(), target)
        return

    frozen.check_free_space(folder)
    for index, piece in enumerate(pieces_of(source)):
        count(0)  # the check has counted these bytes, but the callback may want to raise and end the copy
        folder.put(number, index, piece)
    folder.finish(number)


def _symlink_file(source: Path, folder: CorpusFolder, number: int, count: Count) -> None:
    link = folder.path / folder.files[number].name
    remove_file(link, missing_ok=True)
    link.symlink_to(source.absolute())
