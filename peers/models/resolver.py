"""Finds weights by the charter's digests: in folders of this machine, at the hub, or at other peers.

`find` takes the first place whose weights have the digest: those of round 0, or frozen weights that are used in place.

`fill` asks sources in order until a folder is whole. The contents that the charter names give each file's size and
digest, and a file gets its name in the folder only once it has both. So no source needs to be trusted, and each goes on
where another has stopped. `lora/frozen_sources.py` says who asks which sources.
"""

import fcntl
import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from peers.models import hub
from peers.models.hub import HubId
from swarm.clock import process_s
from swarm.corpora import frozen
from swarm.corpora.contents import CONTENTS_NAME, Count, File, describe_file, ignore_count, pieces_of
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError, StateError, TapestryError
from swarm.storage.disk import disk_errors, write_at
from swarm.text.escaping import printable

MISSING = "is missing"
_FICLONE = 0x40049409
"""Python names it from 3.12 on."""
QUICK_S, PATIENT_S = 15.0, 600.0
"""Times over which the hub must keep up `MIN_BPS`: while peers may be faster, and when they have given nothing."""
MIN_BPS = 8e6
SILENT_S = 5.0
_SHORTEST_CUT_BYTES = 2**20
"""A download that breaks off after so many bytes goes on at once."""
_REFUSALS = {
    401: "it is gated or private: accept its terms there, then log in with `hf auth login` or set HF_TOKEN",
    403: "it is gated, or a proxy forbids it: accept its terms there, then log in with `hf auth login` or set HF_TOKEN",
    404: "it has no such model or commit",
    429: "it limits this address's requests: try again later, or log in with `hf auth login`",
}

Place = TypeVar("Place")
Found = TypeVar("Found")
Source = Callable[[CorpusFolder], list[str]]
"""Adds to a folder those of the lacking files that it has. Returns its faults, as sentences."""


def find(places: Iterable[Place], check: Callable[[Place], Found], report: Callable[[str], None]) -> Found | None:
    """The weights of the first place that has the digest. `check` gives them, or raises a TapestryError."""
    for place in places:
        try:
            return check(place)
        except TapestryError as error:
            report(str(error))
    return None


def require_whole(folder: CorpusFolder, place: Path) -> Path:
    """A check for `find`: the place has all files of the folder's contents. Raises ModelError."""
    if fault := next(filter(None, (fault_of(place / file.name, file) for file in folder.files)), ""):
        raise ModelError(fault)
    return place


def fill(folder: CorpusFolder, sources: Iterable[Source], report: Callable[[str], None]) -> bool:
    """Asks the sources in order, and reports their faults, until the folder is whole. Returns whether it is.

    Raises:
        StateError: the disk refuses, or is too small.
    """
    for source in sources:
        if not folder.lacking():
            break
        for fault in source(folder):
            report(fault)
    return not folder.lacking()


def fault_of(path: Path, file: File, count: Count = ignore_count) -> str:
    """How a file differs from the charter's, as a sentence; empty if it does not."""
    try:
        if (size := path.stat().st_size) != file.bytes:
            return f"{path} has {size:,} bytes, and the charter's has {file.bytes:,}"
        is_same = describe_file(file.name, pieces_of(path), count) == file
    except FileNotFoundError:
        return f"{path} {MISSING}"
    except OSError as error:
        return f"{path} cannot be read ({error.strerror})"
    return "" if is_same else f"{path} has other content than the charter's"


def clean(folder: CorpusFolder, count: Count) -> list[str]:
    """Leaves only the charter's files in a peer's folder, and unfinished ones. Returns the faults of removed ones.

    Raises:
        StateError: the disk refuses, or the folder is the user's own.
    """
    # A user may link, mount or move a model's folder to this place. Its other files would be deleted below.
    with disk_errors(folder.path):
        names = {path.name for path in folder.path.glob("[!.]*") if not path.is_dir()}
    other = {name for name in names if not name.startswith(CONTENTS_NAME)} - {file.name for file in folder.files}
    if other and CONTENTS_NAME not in names:
        raise StateError(
            f"{folder.path} holds {printable(min(other))}, and this folder is only for checked frozen weights: put "
            "that model elsewhere, and give it to `tapestry join --adopt`"
        )
    faults: list[str] = []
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


def from_folder(source: Path, count: Count, folder: CorpusFolder) -> list[str]:
    """A model folder as a source. Each file becomes a reflink, or else a hard link, or else a copy."""
    return _each(source, folder, folder.lacking(), count, _share)


def link_to(source: Path, numbers: Sequence[int], count: Count, folder: CorpusFolder) -> list[str]:
    """The same for some files, with symbolic links: a bootstrap node has no sandbox, and may lack room for copies."""
    return _each(source, folder, numbers, count, _point)


def files_to_relink(source: Path, folder: CorpusFolder) -> list[int]:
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
    target, part = folder.path / folder.files[number].name, folder.part(number)
    with suppress(OSError), source.open("rb") as old, part.open("wb") as new:
        fcntl.ioctl(new, _FICLONE, old.fileno())
        part.rename(target)
        return
    part.unlink(missing_ok=True)
    with suppress(OSError):
        os.link(source.resolve(), target)  # never by way of the part, which a download writes to
        return
    frozen.check_free_space(folder)
    for index, piece in enumerate(pieces_of(source)):
        count(0)  # the check has counted these bytes
        folder.put(number, index, piece)
    folder.finish(number)


def _point(source: Path, folder: CorpusFolder, number: int, count: Count) -> None:
    link = folder.path / folder.files[number].name
    link.unlink(missing_ok=True)
    link.symlink_to(source.absolute())


class _OtherWeightsError(ModelError):
    """The hub has other files than the charter's."""


class Hub:
    """Hugging Face as a source, at the charter's commit.

    The charter may be a stranger's. So only the files of the contents are asked for, and none beyond its size there.
    `hf_hub_download` knows no such limit, cannot be left when it is slow, and keeps unfinished files to itself.
    """

    def __init__(self, origin: str) -> None:
        self.named = hub.pinned_id(origin)
        """The model to ask for. None if it came from a folder, under HF_HUB_OFFLINE, or if the hub has other files."""
        if self.named is not None:
            from huggingface_hub import constants

            self.named = None if constants.HF_HUB_OFFLINE else self.named

    def fetch(self, patience_s: float, tell: Count, folder: CorpusFolder, count: Count = ignore_count) -> list[str]:
        """Unfinished files stay, for peers or for the next try. `tell` gets the bytes that are here, and may raise."""
        if (named := self.named) is None:
            return []
        frozen.check_free_space(folder)
        download = _Download(named, folder, tell, count, patience_s, process_s())
        try:
            for number in folder.lacking():
                download.fetch(number)
        except ModelError as error:
            if isinstance(error, _OtherWeightsError):  # asking again would only download them again
                self.named = None
            return [f"Hugging Face does not give {named.repo} ({error})"]
        return []


@dataclass
class _Download:
    """One try at the hub. It ends with a ModelError if too little comes within a window of time."""

    named: HubId
    folder: CorpusFolder
    tell: Callable[[int], None]
    count: Count
    window_s: float
    since_s: float
    came_bytes: int = 0

    def fetch(self, number: int) -> None:
        """A damaged beginning shows only at the end, so a resumed file gets a second try from its first byte."""
        file = self.folder.files[number]
        for offset in dict.fromkeys((_unbroken_bytes(self.folder.part(number)), 0)):
            while offset < file.bytes:
                begun, offset = offset, self._stream(file, self.folder.part(number), offset)
                if offset < min(file.bytes, begun + _SHORTEST_CUT_BYTES):
                    raise ModelError(f"{file.name} broke off")
            checking_s = process_s()
            if self.folder.try_to_finish(number):
                self.since_s += process_s() - checking_s
                return
        raise _OtherWeightsError(f"its {file.name} has other content than the charter's")

    def _stream(self, file: File, part: Path, offset: int) -> int:
        """Writes what one request brings. Returns the offset after that."""
        import httpx2
        from huggingface_hub import errors, hf_hub_url
        from huggingface_hub.utils import build_hf_headers, http_stream_backoff  # pyright: ignore[reportPrivateImportUsage]

        url = hf_hub_url(self.named.repo, file.name, revision=self.named.revision)
        headers = build_hf_headers() | {"Accept-Encoding": "identity", "Range": f"bytes={offset}-"}
        has_answered, before_bytes = False, self.folder.whole_bytes()
        waits_for = (429,) if self.window_s > QUICK_S else ()  # a rate limit is waited out once peers have failed
        try:
            with http_stream_backoff(
                "GET", url, headers=headers, timeout=SILENT_S, retry_on_exceptions=(), retry_on_status_codes=waits_for
            ) as answer:
                if (status := answer.status_code) not in (200, 206):
                    raise ModelError(_REFUSALS.get(status, f"it answers {status}"))
                has_answered, offset = True, offset if status == 206 else 0
                for data in answer.iter_raw():
                    self.count(len(data))
                    if offset + len(data) > file.bytes:
                        raise _OtherWeightsError(f"its {file.name} is larger than the charter's")
                    self.tell(before_bytes + offset + len(data))
                    with disk_errors(part):
                        write_at(part, data, offset)
                    offset += len(data)
                    self._require_pace(len(data))
        except errors.HfHubHTTPError:
            raise ModelError(_REFUSALS[429]) from None
        except (httpx2.HTTPError, httpx2.InvalidURL, OSError, ValueError, ImportError):  # the last two: a bad proxy
            if not has_answered:
                raise ModelError("it cannot be reached: check the network, or HTTPS_PROXY") from None
        self._require_pace(0)
        return offset

    def _require_pace(self, size_bytes: int) -> None:
        self.came_bytes += size_bytes
        if (took_s := process_s() - self.since_s) >= self.window_s:
            if 8 * self.came_bytes < MIN_BPS * took_s:
                raise ModelError(f"it sends less than {MIN_BPS / 1e6:.0f} Mbit/s")
            self.since_s, self.came_bytes = process_s(), 0


def _unbroken_bytes(part: Path) -> int:
    """The length of an unfinished file up to its first hole. Pieces from peers leave holes."""
    try:
        with part.open("rb") as file:
            return os.lseek(file.fileno(), 0, os.SEEK_HOLE)
    except OSError:  # missing or empty
        return 0
