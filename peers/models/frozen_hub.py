"""Downloads frozen weights from Hugging Face, at the charter's commit, into a folder that peers can fill too.

The charter may be a stranger's. So only the files of the contents are asked for, and none beyond its size there.
`hf_hub_download` knows no such limit, cannot be left when it is slow, and keeps unfinished files to itself.
"""

import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from peers.models import hub
from peers.models.hub import HubId
from swarm.clock import process_s
from swarm.corpora import frozen
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError
from swarm.storage.disk import disk_errors, write_at

QUICK_S, PATIENT_S = 15.0, 600.0
"""Times over which the hub must keep up `LEAST_BPS`: while peers may be faster, and when they have given nothing."""
LEAST_BPS = 8e6
SILENT_S = 5.0
_SHORTEST_CUT_BYTES = 2**20
"""A download that breaks off after so many bytes goes on at once."""
_REFUSALS = {
    401: "it is gated or private: accept its terms there, then log in with `hf auth login` or set HF_TOKEN",
    403: "it is gated, or a proxy forbids it: accept its terms there, then log in with `hf auth login` or set HF_TOKEN",
    404: "it has no such model or commit",
}


class OtherWeightsError(ModelError):
    """The hub has other files than the charter's. Asking again would only download them again."""


def asked_for(origin: str) -> HubId | None:
    """The model that this machine would ask the hub for; None if it came from a folder, or under HF_HUB_OFFLINE."""
    named = hub.pinned(origin)
    if named is None:
        return None
    from huggingface_hub import constants

    return None if constants.HF_HUB_OFFLINE else named


def download(named: HubId, folder: CorpusFolder, patience_s: float, tell: Callable[[int], None]) -> None:
    """Fetches the files that a checked folder lacks. Unfinished files stay, for peers or for the next try.

    Args:
        tell: gets the number of bytes that are here. It may raise, to end the download.

    Raises:
        ModelError: the hub refuses, is out of reach, is slow, or has other files.
        StateError: the disk refuses, or is too small.
    """
    frozen.require_room(folder)
    pace = _Pace(patience_s, process_s())
    for number in frozen.lacking(folder):
        try:
            _Download(named, folder, number, pace, tell).run()
        except ModelError as error:
            raise type(error)(f"Hugging Face does not give {named.repo} ({error})") from None


@dataclass
class _Pace:
    window_s: float
    since_s: float
    bytes: int = 0

    def require(self, came_bytes: int) -> None:
        """Raises ModelError if too little came in the last window."""
        self.bytes += came_bytes
        if (took_s := process_s() - self.since_s) >= self.window_s:
            if 8 * self.bytes < LEAST_BPS * took_s:
                raise ModelError(f"it sends less than {LEAST_BPS / 1e6:.0f} Mbit/s")
            self.since_s, self.bytes = process_s(), 0


class _Download:
    """Of one file."""

    def __init__(
        self, named: HubId, folder: CorpusFolder, number: int, pace: _Pace, tell: Callable[[int], None]
    ) -> None:
        self._named, self._folder, self._number, self._pace, self._tell = named, folder, number, pace, tell
        self._file, self._part = folder.files[number], folder.part(number)
        self._before_bytes = frozen.whole_bytes(folder)

    def run(self) -> None:
        """A damaged beginning shows only at the end, so a resumed file gets a second try from its first byte."""
        for offset in dict.fromkeys((_unbroken_bytes(self._part), 0)):
            while offset < self._file.bytes:
                begun, offset = offset, self._stream(offset)
                if offset < min(self._file.bytes, begun + _SHORTEST_CUT_BYTES):
                    raise ModelError(f"{self._file.name} broke off")
            checking_s = process_s()
            if self._folder.try_to_finish(self._number):
                self._pace.since_s += process_s() - checking_s
                return
        raise OtherWeightsError(f"its {self._file.name} has other content than the charter's")

    def _stream(self, offset: int) -> int:
        """Writes what one request brings. Returns the offset after that."""
        import httpx2
        from huggingface_hub import get_session, hf_hub_url
        from huggingface_hub.utils import build_hf_headers  # pyright: ignore[reportPrivateImportUsage]

        url = hf_hub_url(self._named.repo, self._file.name, revision=self._named.revision)
        headers = build_hf_headers() | {"Accept-Encoding": "identity", "Range": f"bytes={offset}-"}
        has_answered = False
        try:
            with get_session().stream("GET", url, headers=headers, timeout=SILENT_S) as answer:
                if (status := answer.status_code) not in (200, 206):
                    raise ModelError(_REFUSALS.get(status, f"it answers {status}"))
                has_answered, offset = True, offset if status == 206 else 0
                for data in answer.iter_raw():
                    if offset + len(data) > self._file.bytes:
                        raise OtherWeightsError(f"its {self._file.name} is larger than the charter's")
                    self._tell(self._before_bytes + offset + len(data))
                    with disk_errors(self._part):
                        write_at(self._part, data, offset)
                    offset += len(data)
                    self._pace.require(len(data))
        except (httpx2.HTTPError, httpx2.InvalidURL, OSError, ValueError, ImportError):  # the last two: a bad proxy
            if not has_answered:
                raise ModelError("it cannot be reached: check the network, or HTTPS_PROXY") from None
        self._pace.require(0)
        return offset


def _unbroken_bytes(part: Path) -> int:
    """The length of an unfinished file up to its first hole. Pieces from peers leave holes."""
    try:
        with part.open("rb") as file:
            return os.lseek(file.fileno(), 0, os.SEEK_HOLE)
    except OSError:  # missing or empty
        return 0
