"""Finds weights by the charter's digests: in folders of this machine, at the Hugging Face hub, or at other peers.

`find` returns the first of several locations whose weights have the digest. It serves for initial weights, and for
frozen weights that are used where they are.

`fill` asks sources in order until a folder is complete. The list of contents that the charter names gives each file's
size and digest, and a file gets its name in the folder only once it has both. So no source needs to be trusted, and
each continues where another has stopped. `lora/frozen_sources.py` decides who asks which sources.

Files are identified by their `number` in that list. A *part* is a file that is still being written, and a *fault* is a
sentence on why a source did not give a file. The callback `count` is called with the number of bytes just processed.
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
"""The ioctl that makes a reflink. Python names it from 3.12 on."""
# The hub must keep up `MIN_BPS` over one of these windows: the short one while peers may be faster, and the long one
# when they have given nothing.
SHORT_WINDOW_S = 15.0
LONG_WINDOW_S = 600.0
MIN_BPS = 8e6
REQUEST_TIMEOUT_S = 5.0
"""The timeout of a request to the hub."""
_MIN_PROGRESS_BYTES = 2**20
"""A download that breaks off after at least this many bytes is resumed at once."""
_REFUSALS = {
    401: "it is gated or private: accept its terms there, then log in with `hf auth login` or set HF_TOKEN",
    403: "it is gated, or a proxy forbids it: accept its terms there, then log in with `hf auth login` or set HF_TOKEN",
    404: "it has no such model or commit",
    429: "it limits this address's requests: try again later, or log in with `hf auth login`",
}

Location = TypeVar("Location")
Weights = TypeVar("Weights")
Source = Callable[[CorpusFolder], list[str]]
"""A function that adds to a folder those of the missing files that it has, and returns its faults as sentences."""


def find(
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
                path.unlink()
                continue
            fault = find_fault(path, files[path.name], count)
            if fault:
                faults.append(fault)
                path.unlink()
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
        fcntl.ioctl(new, _FICLONE, old.fileno())
        part.rename(target)
        return

    part.unlink(missing_ok=True)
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
    link.unlink(missing_ok=True)
    link.symlink_to(source.absolute())


class _OtherWeightsError(ModelError):
    """The hub has other files than the charter's."""


class HubSource:
    """Hugging Face as a source of frozen weights, at the charter's commit.

    The charter may be a stranger's, so only the files in its list of contents are requested, and none beyond its listed
    size. `hf_hub_download` has no such limit, cannot be abandoned when slow, and keeps unfinished files to itself.
    """

    def __init__(self, origin: str) -> None:
        self.hub_id = hub.pinned_id(origin)
        """The model to ask for. None if it came from a folder, under HF_HUB_OFFLINE, or if the hub has other files."""
        if self.hub_id is not None:
            from huggingface_hub import constants

            if constants.HF_HUB_OFFLINE:
                self.hub_id = None

    def fetch(self, window_s: float, report: Count, folder: CorpusFolder, count: Count = ignore_count) -> list[str]:
        """Download the missing files, and return any fault. Unfinished files stay, for peers or for the next try.

        Args:
            patience_s: The window over which the hub must keep up `MIN_BPS`.
            report: Called with the total bytes that are here. It may raise to end the download.
            count: Called with the size of each piece that arrives.
        """
        hub_id = self.hub_id
        if hub_id is None:
            return []

        frozen.check_free_space(folder)
        download = _Download(hub_id, folder, report, count, window_s, process_s())
        try:
            for number in folder.lacking():
                download.fetch(number)
        except ModelError as error:
            if isinstance(error, _OtherWeightsError):  # asking again would only download them again
                self.hub_id = None
            return [f"Hugging Face does not give {hub_id.repo} ({error})"]
        return []


@dataclass
class _Download:
    """One attempt to download from the hub. It ends with a ModelError if too little arrives within a window of time."""

    hub_id: HubId
    folder: CorpusFolder
    report: Callable[[int], None]
    count: Count
    window_s: float
    window_began_s: float
    window_bytes: int = 0

    def fetch(self, number: int) -> None:
        """Download and verify one file."""
        file = self.folder.files[number]
        resume_at = _unbroken_bytes(self.folder.part(number))
        # A damaged beginning shows only at the end, so a resumed file gets a second try from its first byte.
        for offset in (resume_at, 0) if resume_at else (0,):
            self._download_from(number, offset)
            check_began_s = process_s()
            if self.folder.try_to_finish(number):
                self.window_began_s += process_s() - check_began_s  # checking does not count against the hub
                return
        raise _OtherWeightsError(f"its {file.name} has other content than the charter's")

    def _download_from(self, number: int, offset: int) -> None:
        """Request the rest of a file until it is all here, for as long as each request makes enough progress."""
        file = self.folder.files[number]
        while offset < file.bytes:
            min_offset = min(file.bytes, offset + _MIN_PROGRESS_BYTES)
            offset = self._stream(file, self.folder.part(number), offset)
            if offset < min_offset:
                raise ModelError(f"{file.name} broke off")

    def _stream(self, file: File, part: Path, offset: int) -> int:
        """Write what one request brings, and return the offset after it."""
        import httpx2
        from huggingface_hub import errors, hf_hub_url
        from huggingface_hub.utils import build_hf_headers, http_stream_backoff  # pyright: ignore[reportPrivateImportUsage]

        url = hf_hub_url(self.hub_id.repo, file.name, revision=self.hub_id.revision)
        headers = build_hf_headers() | {"Accept-Encoding": "identity", "Range": f"bytes={offset}-"}
        finished_bytes = self.folder.complete_bytes()
        retried_codes = (
            (429,) if self.window_s > SHORT_WINDOW_S else ()
        )  # a rate limit is waited out once peers have failed
        has_answered = False
        try:
            with http_stream_backoff(
                "GET",
                url,
                headers=headers,
                timeout=REQUEST_TIMEOUT_S,
                retry_on_exceptions=(),
                retry_on_status_codes=retried_codes,
            ) as response:
                status = response.status_code
                if status not in (200, 206):
                    raise ModelError(_REFUSALS.get(status, f"it answers {status}"))
                has_answered = True
                if status == 200:  # the server has ignored the range, and sends the whole file
                    offset = 0

                for data in response.iter_raw():
                    self.count(len(data))
                    if offset + len(data) > file.bytes:
                        raise _OtherWeightsError(f"its {file.name} is larger than the charter's")
                    self.report(finished_bytes + offset + len(data))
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
        """Count new bytes. At the end of each window, raise ModelError if the hub was too slow in it."""
        self.window_bytes += size_bytes
        elapsed_s = process_s() - self.window_began_s
        if elapsed_s < self.window_s:
            return

        if 8 * self.window_bytes < MIN_BPS * elapsed_s:
            raise ModelError(f"it sends less than {MIN_BPS / 1e6:.0f} Mbit/s")
        self.window_began_s = process_s()
        self.window_bytes = 0


def _unbroken_bytes(part: Path) -> int:
    """Return the length of an unfinished file up to its first hole. Pieces from peers leave holes."""
    try:
        with part.open("rb") as file:
            return os.lseek(file.fileno(), 0, os.SEEK_HOLE)
    except OSError:  # missing or empty
        return 0
