"""Keeps the frozen weights of an adapter run on a peer's disk, and fetches them from other peers.

    STATE/frozen/                      config, safetensors and their index, with their contents (`folder.py`)
    STATE/model-files/frozen.pieces    the same contents: every peer has them, with the weights or without
    STATE/frozen.searched              while it exists the node may write to the folder, and else the supervisor

They travel like a corpus of one shard, and the charter names the digest of their contents.
A file may be a hard link to a file of the user's. So it is replaced or removed, and never written to.
"""

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from swarm import events
from swarm.charter.model import Adapter
from swarm.clock import process_s
from swarm.corpora import contents, model_files
from swarm.corpora.fetching import FileFetch, Report
from swarm.corpora.folder import CorpusFolder
from swarm.errors import DataError, ModelError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.calls import Caller
from swarm.storage.disk import disk_errors, free_bytes, read_file

FOLDER_NAME = "frozen"
CONTENTS_NAME = "frozen.pieces"
SEARCHED_NAME = "frozen.searched"
MAX_FILES = 1024
_REPORT_EVERY_S = 10.0
_NAME = re.compile(r"config\.json|model\.safetensors\.index\.json|[^/]+\.safetensors")


def folder_in(state: Path, adapter: Adapter) -> CorpusFolder:
    """The place of the frozen weights below a state folder that has the model's files. Writes nothing.

    Raises:
        ModelError: the contents are missing or changed, or they name other files or sizes than a model may have.
        StateError: the disk refuses.
    """
    listed = state / model_files.FOLDER_NAME / CONTENTS_NAME
    encoded = read_file(listed) or b""
    if contents.digest_of(encoded) != adapter.frozen_digest:
        raise ModelError(f"{listed} is missing or changed: start the peer, which fetches it again")
    return CorpusFolder(state / FOLDER_NAME, encoded, decode(encoded, adapter))


def decode(encoded: bytes, adapter: Adapter) -> contents.Contents:
    """Reads contents that a stranger may have written. Raises ModelError."""
    try:
        found = contents.decode(encoded)
    except DataError as error:
        fault = str(error)
    else:
        if other := [file.name for file in found.files if not is_weights_file(file.name)]:
            fault = f"{other[0]} is no config, safetensors file or index"
        elif len(found.files) > MAX_FILES:
            fault = f"they have more than {MAX_FILES} files"
        elif found.bytes != adapter.frozen_bytes:
            fault = f"they have {found.bytes:,} bytes, and the charter says {adapter.frozen_bytes:,}"
        else:
            return found
    raise ModelError(f"peers refuse these frozen weights ({fault}): the founder must adopt another model")


def is_weights_file(name: str) -> bool:
    """Whether a file of this name may be one of the weights'."""
    return _NAME.fullmatch(name) is not None


def check_free_space(folder: CorpusFolder) -> None:
    """Raises StateError unless the disk can take the rest of the weights."""
    with disk_errors(folder.path):
        needed_bytes, room_bytes = folder.missing_bytes(), free_bytes(folder.path)
    if room_bytes < needed_bytes:
        raise StateError(
            f"the frozen weights need {needed_bytes / 1e9:,.1f} GB more in {folder.path}, and its disk has "
            f"{room_bytes / 1e9:,.1f} GB free: make room there"
        )


async def fetch(
    caller: Caller,
    donors: Sequence[PeerId],
    folder: CorpusFolder,
    bad_sources: set[PeerId],
    report: Report,
    tell: Callable[[int], None],
) -> bool:
    """Fetches the files that a checked folder lacks. Returns whether all are here now.

    Args:
        liars: donors that are not asked; those that send other weights are added.
        tell: gets the number of bytes that are here.

    Raises:
        StateError: the disk refuses, or is too small.
    """
    check_free_space(folder)
    for number in folder.lacking():
        before_bytes = folder.whole_bytes()
        fetching = FileFetch(caller, folder, number, bad_sources, report, folder.files[number].name)
        fetching.progress = lambda count: tell(before_bytes + count)  # noqa: B023 - used within the turn
        await fetching.run(donors)  # these donors may have the next file, if not this one
    return not folder.lacking()


@dataclass
class Progress:
    """Tells how far the weights are: at once, and then now and then."""

    doing: str
    """Goes on from "the frozen weights"."""
    total_bytes: int
    sink: Callable[[events.Note], None]
    poll: Callable[[], None] = lambda: None
    """Is called for every piece. It may raise, to end the work."""
    _done_bytes: int = 0
    _next_s: float = -math.inf

    def __call__(self, done_bytes: int) -> None:
        self.poll()
        self._done_bytes = done_bytes
        if process_s() >= self._next_s:
            self._next_s = process_s() + _REPORT_EVERY_S
            text = f"the frozen weights {self.doing}: {done_bytes / 1e6:,.0f} of {self.total_bytes / 1e6:,.0f} MB"
            self.sink(events.Note(text=text, holds_up="files"))

    def add(self, size_bytes: int) -> None:
        self(self._done_bytes + size_bytes)
