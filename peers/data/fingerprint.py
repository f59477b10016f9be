"""Computes a digest of each data set that a peer trains on, so that its ledger can say which data was used.

A digest covers the names and contents of the data set's files. The process that starts the peer computes it, because
the node never opens the data. A file is hashed again only if its size or modification time has changed since the last
start. The cache is STATE/fingerprints.json, which only its owner can read. Forging it deceives only one's own ledger.
"""

import os
from collections.abc import Callable, Sequence
from pathlib import Path

import blake3
import msgspec

from peers.data.text import read_errors
from swarm.errors import disk_errors
from swarm.sovereignty.artefacts import DataUsed
from swarm.sovereignty.files.labelling import LabelledFile
from swarm.sovereignty.policy import Dataset
from swarm.storage.disk import replace_file

CACHE_NAME = "fingerprints.json"
_OWNER_ONLY = 0o600
_CHUNK_BYTES = 2**20


class _Known(msgspec.Struct, frozen=True, array_like=True):
    """A file's entry in the cache: its digest, and the size and modification time for which that is valid."""

    size: int
    changed_ns: int
    digest: str


def data_used(
    folder: Path, labelled: Sequence[LabelledFile], state: Path, progress: Callable[[int], None] = lambda _: None
) -> tuple[DataUsed, ...]:
    """Return the digest and size of each data set that these files belong to, sorted by the data sets' names.

    Args:
        progress: called with the number of bytes of each piece that is read.

    Raises:
        DataError: a file cannot be read; the message names it.
        StateError: the cache cannot be written.
    """
    old_cache = _read_cache(state)
    new_cache: dict[str, _Known] = {}
    files_by_dataset: dict[str, list[tuple[str, _Known]]] = {}
    datasets: dict[str, Dataset] = {}
    for file in labelled:
        key = _path_text(file.path.absolute())
        fingerprint = _fingerprint(file.path, old_cache.get(key), progress)
        new_cache[key] = fingerprint
        relative_path = _path_text(file.path.relative_to(folder))
        files_by_dataset.setdefault(file.dataset.name, []).append((relative_path, fingerprint))
        datasets[file.dataset.name] = file.dataset

    if new_cache != old_cache:
        with disk_errors(state, "use the state folder"):
            state.mkdir(parents=True, exist_ok=True)
        replace_file(state / CACHE_NAME, [msgspec.json.encode(new_cache)], mode=_OWNER_ONLY)

    used: list[DataUsed] = []
    for name, files in sorted(files_by_dataset.items()):
        file_digests = [(path, fingerprint.digest) for path, fingerprint in sorted(files)]
        digest = blake3.blake3(msgspec.json.encode(file_digests)).hexdigest()
        size_bytes = sum(fingerprint.size for _, fingerprint in files)
        used.append(DataUsed.of(datasets[name], digest=digest, files=len(files), bytes=size_bytes))
    return tuple(used)


def digest_of(used: Sequence[DataUsed]) -> str:
    """Return one digest of the names and digests of all data sets."""
    return blake3.blake3(msgspec.json.encode([(dataset.name, dataset.digest) for dataset in used])).hexdigest()


def _read_cache(state: Path) -> dict[str, _Known]:
    try:
        return msgspec.json.decode((state / CACHE_NAME).read_bytes(), type=dict[str, _Known])
    except (OSError, msgspec.DecodeError, UnicodeDecodeError):
        return {}  # the files are simply hashed again


def _fingerprint(path: Path, cached: _Known | None, progress: Callable[[int], None]) -> _Known:
    """Return the cached entry if the file is unchanged, and otherwise hash the file."""
    with read_errors(path), path.open("rb") as file:
        status = os.fstat(file.fileno())
        if cached is not None and (cached.size, cached.changed_ns) == (status.st_size, status.st_mtime_ns):
            return cached
        hasher = blake3.blake3()
        while chunk := file.read(_CHUNK_BYTES):  # a shrinking file would crash a memory map
            hasher.update(chunk)
            progress(len(chunk))
        return _Known(status.st_size, status.st_mtime_ns, hasher.hexdigest())


def _path_text(path: Path) -> str:
    """Return a path as text. Bytes that are not UTF-8 are escaped."""
    return os.fsencode(path).decode("utf-8", "backslashreplace")
