"""Names the data that a peer trains on, for its own records: a digest for each data set, over names and contents of
files.

The process that starts the peer computes the digests: the node never opens the data. A file is hashed again only if its
size or its time of change differs from last time (STATE/fingerprints.json, readable for its owner only). An owner who
forges that file deceives only their own records.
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
    size: int
    changed_ns: int
    digest: str


def data_used(
    folder: Path, labelled: Sequence[LabelledFile], state: Path, progress: Callable[[int], None] = lambda _: None
) -> tuple[DataUsed, ...]:
    """The data sets that these files of a data folder belong to, by name.

    Args:
        progress: called with the number of bytes of each piece that is read.

    Raises:
        DataError: a file cannot be read; the message names it.
        StateError: the disk refuses.
    """
    try:
        known = msgspec.json.decode((state / CACHE_NAME).read_bytes(), type=dict[str, _Known])
    except (OSError, msgspec.DecodeError, UnicodeDecodeError):
        known = {}  # files can be hashed again
    by_set: dict[str, list[tuple[str, _Known]]] = {}
    datasets: dict[str, Dataset] = {}
    fresh: dict[str, _Known] = {}
    for file in labelled:
        path = _spelt(file.path.absolute())
        fresh[path] = _fingerprint(file.path, known.get(path), progress)
        name = _spelt(file.path.relative_to(folder))
        by_set.setdefault(file.dataset.name, []).append((name, fresh[path]))
        datasets[file.dataset.name] = file.dataset
    if fresh != known:
        with disk_errors(state, "use the state folder"):
            state.mkdir(parents=True, exist_ok=True)
        replace_file(state / CACHE_NAME, [msgspec.json.encode(fresh)], mode=_OWNER_ONLY)
    used: list[DataUsed] = []
    for name, files in sorted(by_set.items()):
        digest = blake3.blake3(msgspec.json.encode([(path, each.digest) for path, each in sorted(files)])).hexdigest()
        size_bytes = sum(each.size for _, each in files)
        used.append(DataUsed.of(datasets[name], digest=digest, files=len(files), bytes=size_bytes))
    return tuple(used)


def digest_of(used: Sequence[DataUsed]) -> str:
    """One digest over the names and digests of all data sets."""
    return blake3.blake3(msgspec.json.encode([(each.name, each.digest) for each in used])).hexdigest()


def _fingerprint(path: Path, known: _Known | None, progress: Callable[[int], None]) -> _Known:
    with read_errors(path), path.open("rb") as file:
        status = os.fstat(file.fileno())
        if known is not None and (known.size, known.changed_ns) == (status.st_size, status.st_mtime_ns):
            return known
        hasher = blake3.blake3()
        while chunk := file.read(_CHUNK_BYTES):  # a shrinking file would crash a memory map
            hasher.update(chunk)
            progress(len(chunk))
        return _Known(status.st_size, status.st_mtime_ns, hasher.hexdigest())


def _spelt(path: Path) -> str:
    """A path as text, also if its bytes are not UTF-8."""
    return os.fsencode(path).decode("utf-8", "backslashreplace")
