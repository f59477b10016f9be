"""Downloads a run's frozen weights from the Hugging Face hub, as one of the sources that `resolver.fill` asks.

The charter names a *list of contents*, with each file's size and digest, and files are identified by their `number` in
it. A *part* is a file that is still being written, and that peers may continue. A download is abandoned if the hub is
too slow during a *window* of time, because peers may be faster.
"""

import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path

from peers.models import hub
from peers.models.hub import HubId
from swarm.clock import process_s
from swarm.corpora import frozen
from swarm.corpora.contents import Count, File, ignore_count, pieces_of
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError
from swarm.runtime.install_commands import hub_login_command
from swarm.storage.disk import disk_errors, write_at

# The hub must keep up `MIN_BPS` over one of these windows: the short one while peers may be faster, and the long one
# when they have given nothing.
SHORT_WINDOW_S = 15.0
LONG_WINDOW_S = 600.0
MIN_BPS = 8e6
REQUEST_TIMEOUT_S = 5.0
"""The timeout of a request to the hub."""
_MIN_PROGRESS_BYTES = 2**20
"""A download that breaks off after at least this many bytes is resumed at once."""
_LOG_IN = f"log in with `{hub_login_command()}`"
_REFUSALS = {
    401: f"it is gated or private: accept its terms there, then {_LOG_IN} or set HF_TOKEN",
    403: f"it is gated, or a proxy forbids it: accept its terms there, then {_LOG_IN} or set HF_TOKEN",
    404: "it has no such model or commit",
    429: f"it limits this address's requests: try again later, or {_LOG_IN}",
}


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

    def fetch(
        self, window_s: float, report_progress: Count, folder: CorpusFolder, count_traffic: Count = ignore_count
    ) -> list[str]:
        """Download the missing files, and return a sentence on any failure. Unfinished files stay for the next try.

        Args:
            window_s: The window over which the hub must keep up `MIN_BPS`.
            report_progress: Called with the total bytes that are here. It may raise to end the download.
            count_traffic: Called with the size of each piece that arrives.
        """
        hub_id = self.hub_id
        if hub_id is None:
            return []

        frozen.check_free_space(folder)
        download = _Download(hub_id, folder, report_progress, count_traffic, window_s, window_began_s=process_s())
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
    report_progress: Callable[[int], None]
    count_traffic: Count
    window_s: float
    window_began_s: float
    window_bytes: int = 0

    def fetch(self, number: int) -> None:
        """Download and verify one file."""
        file = self.folder.files[number]
        resume_at = _unbroken_bytes(self.folder.part(number))
        # A damaged beginning shows only at the end, so a resumed file gets a second try from its first byte.
        offsets = (resume_at, 0) if resume_at else (0,)
        for offset in offsets:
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
                    self._store(file, part, data, offset, finished_bytes)
                    offset += len(data)
                    self._require_pace(len(data))
        except errors.HfHubHTTPError:
            raise ModelError(_REFUSALS[429]) from None
        except httpx2.HTTPError, httpx2.InvalidURL, OSError, ValueError, ImportError:  # the last two: a bad proxy
            if not has_answered:
                raise ModelError("it cannot be reached: check the network, or HTTPS_PROXY") from None
        self._require_pace(0)
        return offset

    def _store(self, file: File, part: Path, data: bytes, offset: int, finished_bytes: int) -> None:
        """Write one piece of a file. `finished_bytes` is the size of the files that are already complete."""
        self.count_traffic(len(data))
        if offset + len(data) > file.bytes:
            raise _OtherWeightsError(f"its {file.name} is larger than the charter's")
        self.report_progress(finished_bytes + offset + len(data))
        with disk_errors(part):
            write_at(part, data, offset)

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
        if sys.platform == "win32":  # It fills holes with zeros.
            return sum(map(len, takewhile(any, pieces_of(part))))
        with part.open("rb") as file:
            return os.lseek(file.fileno(), 0, os.SEEK_HOLE)
    except OSError:  # missing or empty
        return 0
