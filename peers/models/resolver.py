"""Finds the frozen weights on this machine, checks them against the charter, and links them into a peer's folder."""

import fcntl
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path

from platformdirs.unix import Unix

from peers.models import hub
from swarm.charter.manifest import Model
from swarm.corpora import frozen
from swarm.corpora.contents import CONTENTS_NAME, File, digest_of, file_digest, piece_digests, pieces_of
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError, StateError
from swarm.printable import printable
from swarm.storage.disk import disk_errors

MISSING = "is missing"
_FICLONE = 0x40049409
"""Python names it from 3.12 on."""

Count = Callable[[int], None]
"""Gets the number of bytes of each piece that was read."""


def contents_in(folder: Path) -> bytes:
    """The encoded contents of a model folder's config and weights. Raises DataError, ModelError or OSError."""
    index = [hub.INDEX_NAME] if (folder / hub.INDEX_NAME).is_file() else []
    return frozen.contents_of(folder, [hub.CONFIG_NAME, *hub.weight_names(folder), *index])


def require_frozen(folder: Path, model: Model) -> Path:
    """A model folder that has the charter's frozen weights. Raises ModelError if it has others."""
    if not hub.has_weights(folder) or digest_of(contents_in(folder)) != model.adapter.frozen_digest:
        raise ModelError(f"{folder} has other frozen weights than the charter's")
    return folder


def fault_of(path: Path, file: File, count: Count = lambda _: None) -> str:
    """How a file differs from the charter's, as a sentence; empty if it does not."""

    def counted() -> Iterator[bytes]:
        for piece in pieces_of(path):
            count(len(piece))
            yield piece

    try:
        if (size := path.stat().st_size) != file.bytes:
            return f"{path} has {size:,} bytes, and the charter's has {file.bytes:,}"
        is_same = file_digest(piece_digests(counted())) == file.digest
    except FileNotFoundError:
        return f"{path} {MISSING}"
    except OSError as error:
        return f"{path} cannot be read ({error.strerror})"
    return "" if is_same else f"{path} has other content than the charter's"


def other_weights(fault: str, model: Model) -> ModelError:
    """The refusal of a folder that was typed."""
    return ModelError(
        f"--adopt has other frozen weights than the charter's: {fault}. Give the folder of {model.origin}, or leave "
        "--adopt out"
    )


def in_cache(model: Model) -> Path | None:
    """The snapshot of the charter's commit in the Hugging Face cache, whole or not."""
    named = hub.pinned(model.origin)
    return named and hub.snapshot_in(named.cache, named.revision)


def places(state: Path, model: Model) -> list[Path]:
    """The folders in which commands look for the weights. The last one takes their downloads."""
    own = state / frozen.FOLDER_NAME
    return [*filter(None, (own, in_cache(model))), downloaded(model) or own]


def downloaded(model: Model) -> Path | None:
    """The place of commands' downloads in this user's cache; None without a home folder."""
    with suppress(RuntimeError):
        return Unix("tapestry").user_cache_path / frozen.FOLDER_NAME / model.adapter.frozen_digest
    return None


def check(folder: CorpusFolder, count: Count) -> list[str]:
    """Leaves only the charter's files in a peer's folder, and unfinished ones. Returns the faults of removed ones.

    Raises:
        StateError: the disk refuses, or the folder is the user's own.
    """
    faults: list[str] = []
    _require_own(folder)
    CorpusFolder.begin(folder.path, folder.encoded)
    files = {file.name: file for file in folder.files}
    known = {CONTENTS_NAME, *(folder.part(number).name for number in range(len(files)))}
    with disk_errors(folder.path):
        for path in sorted(folder.path.iterdir()):
            if path.name in known or path.is_dir():
                continue
            # transformers might load a stray file, and a sandbox shows nothing behind a symbolic link.
            if path.name not in files or path.is_symlink():
                path.unlink()
            elif fault := fault_of(path, files[path.name], count):
                faults.append(fault)
                path.unlink()
    return faults


def _require_own(folder: CorpusFolder) -> None:
    """A user may link, mount or move a model's folder to this place. `check` would delete its other files."""
    with disk_errors(folder.path):
        names = {path.name for path in folder.path.glob("[!.]*") if not path.is_dir()}
    other = {name for name in names if not name.startswith(CONTENTS_NAME)} - {file.name for file in folder.files}
    if other and CONTENTS_NAME not in names:
        raise StateError(
            f"{folder.path} holds {printable(min(other))}, and this folder is only for checked frozen weights: put "
            "that model elsewhere, and give it to `tapestry peer --adopt`"
        )


def take(source: Path, folder: CorpusFolder, count: Count) -> list[str]:
    """Takes the files that a peer's folder lacks from a model folder. Returns the faults of those that it refuses.

    Raises:
        StateError: the disk refuses, or has no room for a copy.
    """
    return _each(source, folder, frozen.lacking(folder), count, _share)


def point_to(source: Path, folder: CorpusFolder, numbers: Sequence[int], count: Count) -> list[str]:
    """As `take` for some files, with symbolic links: a bootstrap node has no sandbox, and may lack room for copies."""
    return _each(source, folder, numbers, count, _point)


def not_from(source: Path, folder: CorpusFolder) -> list[int]:
    """The places of the files that are missing, or are links to another folder than `source`."""
    return [
        number
        for number, link in enumerate(folder.path / file.name for file in folder.files)
        if not folder.has(number) or (link.is_symlink() and link.readlink() != (source / link.name).absolute())
    ]


def _each(
    source: Path,
    folder: CorpusFolder,
    numbers: Sequence[int],
    count: Count,
    put: Callable[[Path, CorpusFolder, int, Count], None],
) -> list[str]:
    faults: list[str] = []
    for number in numbers:
        file = folder.files[number]
        if fault := fault_of(source / file.name, file, count):
            faults.append(fault)
            continue
        with disk_errors(folder.path):
            folder.path.mkdir(exist_ok=True)
            put(source / file.name, folder, number, count)
    return faults


def _share(source: Path, folder: CorpusFolder, number: int, count: Count) -> None:
    """Makes a reflink, or else a hard link, or else a copy."""
    target, part = folder.path / folder.files[number].name, folder.part(number)
    with suppress(OSError), source.open("rb") as old, part.open("wb") as new:
        fcntl.ioctl(new, _FICLONE, old.fileno())
        part.rename(target)
        return
    part.unlink(missing_ok=True)
    with suppress(OSError):
        os.link(source.resolve(), target)  # never by way of the part, which a download writes to
        return
    frozen.require_room(folder)
    for index, piece in enumerate(pieces_of(source)):
        count(0)  # the check has counted these bytes
        folder.put(number, index, piece)
    folder.finish(number)


def _point(source: Path, folder: CorpusFolder, number: int, count: Count) -> None:
    link = folder.path / folder.files[number].name
    link.unlink(missing_ok=True)
    link.symlink_to(source.absolute())


def here_bytes(state: Path, adopted: Path | None, model: Model) -> tuple[int, int]:
    """Bytes of the weights that seem to be on this machine, and those of them on the state folder's disk.

    This only looks at sizes, for estimates: the contents may not be here yet.
    """
    here = linkable = 0
    for place in filter(None, (state / frozen.FOLDER_NAME, adopted, in_cache(model))):
        with suppress(OSError):
            found = [path.stat() for path in place.iterdir() if frozen.is_name(path.name.removesuffix(".part"))]
            here = max(here, sum(each.st_size for each in found))
            linkable = max(linkable, sum(each.st_size for each in found if each.st_dev == state.stat().st_dev))
    return min(here, model.adapter.frozen_bytes), min(linkable, model.adapter.frozen_bytes)
