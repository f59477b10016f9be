"""Computes a digest of each data set that a peer trains on, so that its ledger can say which data was used.

A digest covers the names and contents of the data set's files. The process that starts the peer computes it, because
the node never opens the data. A file is hashed again only if its size or modification time has changed since the last
start. The cache is STATE/fingerprints.json, which only its owner can read. Forging it deceives only one's own ledger.
"""

import os
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import blake3
import msgspec

from peers.data.contents import Contents
from peers.data.text import read_errors
from swarm.errors import disk_errors
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.files.labelling import LabelledFile
from swarm.storage.disk import replace_file

CACHE_NAME = "fingerprints.json"
EMPTY_FILE_DIGEST = blake3.blake3().hexdigest()
_OWNER_ONLY = 0o600
_CHUNK_BYTES = 2**20


class Fingerprint(msgspec.Struct, frozen=True, array_like=True):
    """A file's digest, and the size and modification time for which that is valid."""

    size: int
    changed_ns: int
    digest: str


def data_used(
    folder: Path, labelled: Sequence[LabelledFile], state: Path, progress: Callable[[int], None] = lambda _: None
) -> tuple[DataUsed, ...]:
    """Hash files as `fingerprint_files` does, and return the result of `describe_datasets`."""
    return describe_datasets(folder, fingerprint_files(labelled, state, progress))


def fingerprint_files(
    labelled: Sequence[LabelledFile], state: Path | None, progress: Callable[[int], None] = lambda _: None
) -> dict[LabelledFile, Fingerprint]:
    """Return each file's fingerprint, in the order of the files.

    Args:
        state: the folder of the cache, or None to use none.
        progress: called with the number of bytes of each piece that is read.

    Raises:
        DataError: a file cannot be read; the message names it.
        StateError: the cache cannot be written.
    """
    old_cache = {} if state is None else _read_cache(state)
    new_cache: dict[str, Fingerprint] = {}
    fingerprints: dict[LabelledFile, Fingerprint] = {}
    for file in labelled:
        key = path_text(file.path.absolute())
        fingerprints[file] = fingerprint_file(file.path, old_cache.get(key), progress)
        new_cache[key] = fingerprints[file]

    if state is not None and new_cache != old_cache:
        with disk_errors(state, "use the state folder"):
            state.mkdir(parents=True, exist_ok=True)
        replace_file(state / CACHE_NAME, [msgspec.json.encode(new_cache)], mode=_OWNER_ONLY)
    return fingerprints


def list_contents(folder: Path, fingerprints: Mapping[LabelledFile, Fingerprint]) -> list[Contents]:
    """Return the files and the digest of each data set that these files belong to, sorted by the data sets' names."""
    files_by_dataset: dict[str, list[tuple[str, str]]] = {}
    for file, fingerprint in fingerprints.items():
        relative_path = path_text(file.path.relative_to(folder))
        files_by_dataset.setdefault(file.dataset.name, []).append((relative_path, fingerprint.digest))

    lists: list[Contents] = []
    for name, unsorted_files in sorted(files_by_dataset.items()):
        files = tuple(sorted(unsorted_files))
        digest = blake3.blake3(msgspec.json.encode(files)).hexdigest()
        lists.append(Contents(source=name, version=digest, folder=path_text(folder.resolve()), files=files))
    return lists


def describe_datasets(folder: Path, fingerprints: Mapping[LabelledFile, Fingerprint]) -> tuple[DataUsed, ...]:
    """Return the digest and size of each data set that these files belong to, sorted by the data sets' names."""
    datasets = {file.dataset.name: file.dataset for file in fingerprints}
    sizes_bytes = Counter[str]()
    for file, fingerprint in fingerprints.items():
        sizes_bytes[file.dataset.name] += fingerprint.size

    used: list[DataUsed] = []
    for contents in list_contents(folder, fingerprints):
        name = contents.source
        files = len(contents.files)
        used.append(DataUsed.of(datasets[name], digest=contents.version, files=files, bytes=sizes_bytes[name]))
    return tuple(used)


def digest_of(used: Sequence[DataUsed]) -> str:
    """Return one digest of the names and digests of all data sets."""
    return blake3.blake3(msgspec.json.encode([(dataset.name, dataset.digest) for dataset in used])).hexdigest()


def _read_cache(state: Path) -> dict[str, Fingerprint]:
    try:
        return msgspec.json.decode((state / CACHE_NAME).read_bytes(), type=dict[str, Fingerprint])
    except OSError, msgspec.DecodeError, UnicodeDecodeError:
        return {}  # the files are simply hashed again


def fingerprint_file(
    path: Path, cached: Fingerprint | None = None, progress: Callable[[int], None] = lambda _: None
) -> Fingerprint:
    """Return the cached entry if the file is unchanged, and otherwise hash the file."""
    with read_errors(path), path.open("rb") as file:
        status = os.fstat(file.fileno())
        if cached is not None and (cached.size, cached.changed_ns) == (status.st_size, status.st_mtime_ns):
            return cached
        hasher = blake3.blake3()
        while chunk := file.read(_CHUNK_BYTES):  # a shrinking file would crash a memory map
            hasher.update(chunk)
            progress(len(chunk))
        return Fingerprint(status.st_size, status.st_mtime_ns, hasher.hexdigest())


def path_text(path: Path) -> str:
    """Return a path as text. Bytes that are not UTF-8 are escaped."""
    return os.fsencode(path).decode("utf-8", "backslashreplace")
