"""Stores and fetches the frozen weights of a run that trains only an adapter, such as LoRA, on a pretrained model.

    STATE/frozen/                      the model's config, its safetensors files and their index
    STATE/model-files/frozen.pieces    the list of those files, which every peer has even if it lacks the weights
    STATE/frozen.searched              exists while it is the node's turn to write to the folder

Two processes take turns to fill the folder. The peer's supervisor searches this machine and the Hugging Face Hub, and
then creates `frozen.searched`. The node asks other peers, and removes that file to have the supervisor search again.

The weights travel like a corpus with one shard, and the charter names the digest of their list of files. A file may be
a hard link to one of the user's own, so it is only ever replaced or removed, and never written to.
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
    """Return the folder for the frozen weights in a state folder that has the model's files. This writes nothing.

    Raises:
        ModelError: Their list of files is missing or changed, or names files or sizes that a model may not have.
        StateError: The disk fails.
    """
    contents_path = state / model_files.FOLDER_NAME / CONTENTS_NAME
    encoded = read_file(contents_path) or b""
    if contents.digest_of(encoded) != adapter.frozen_digest:
        raise ModelError(f"{contents_path} is missing or changed: start the peer, which fetches it again")
    return CorpusFolder(state / FOLDER_NAME, encoded, decode(encoded, adapter))


def decode(encoded: bytes, adapter: Adapter) -> contents.Contents:
    """Decode and check the list of the frozen weights' files, which a stranger may have written. Raises ModelError."""
    try:
        listing = contents.decode(encoded)
    except DataError as error:
        fault = str(error)
    else:
        fault = _find_fault(listing, adapter)
        if not fault:
            return listing
    raise ModelError(f"peers refuse these frozen weights ({fault}): the founder must adopt another model")


def _find_fault(listing: contents.Contents, adapter: Adapter) -> str:
    """Return why these files cannot be the adapter's frozen weights, or "" if they can."""
    for file in listing.files:
        if not is_weights_file(file.name):
            return f"{file.name} is no config, safetensors file or index"
    if len(listing.files) > MAX_FILES:
        return f"they have more than {MAX_FILES} files"
    if listing.bytes != adapter.frozen_bytes:
        return f"they have {listing.bytes:,} bytes, and the charter says {adapter.frozen_bytes:,}"
    return ""


def is_weights_file(name: str) -> bool:
    """Return whether a file of this name may be part of the frozen weights. Code and pickles may not."""
    return _NAME.fullmatch(name) is not None


def check_free_space(folder: CorpusFolder) -> None:
    """Raise StateError unless the disk has space for the rest of the weights."""
    with disk_errors(folder.path):
        needed_bytes = folder.missing_bytes()
        available_bytes = free_bytes(folder.path)
    if available_bytes < needed_bytes:
        raise StateError(
            f"the frozen weights need {needed_bytes / 1e9:,.1f} GB more in {folder.path}, and its disk has "
            f"{available_bytes / 1e9:,.1f} GB free: make room there"
        )


async def fetch(
    caller: Caller,
    sources: Sequence[PeerId],
    folder: CorpusFolder,
    bad_sources: set[PeerId],
    report: Report,
    on_progress: Callable[[int], None],
) -> bool:
    """Fetch the files that a folder lacks, and return whether all are now here. Existing files are not checked again.

    Args:
        bad_sources: The sources that must not be asked. Those that send wrong data are added to it.
        on_progress: Receives the number of the weights' bytes that are here.

    Raises:
        StateError: The disk fails, or is too small.
    """
    check_free_space(folder)
    for number in folder.lacking():
        before_bytes = folder.complete_bytes()
        download = FileFetch(caller, folder, number, bad_sources, report, folder.files[number].name)
        download.progress = lambda count: on_progress(before_bytes + count)  # noqa: B023 - used within the iteration
        await download.run(sources)  # Even if the sources lack this file, they may have the next.
    return not folder.lacking()


@dataclass
class Progress:
    """A callback that reports the progress of work on the frozen weights, first at once and then periodically."""

    doing: str
    """The words that follow "the frozen weights" in the message."""
    total_bytes: int
    sink: Callable[[events.Note], None]
    poll: Callable[[], None] = lambda: None
    """Called for every piece. It may raise an exception to abort the work."""
    _done_bytes: int = 0
    _next_s: float = -math.inf

    def __call__(self, done_bytes: int) -> None:
        """Note the total number of bytes that are done."""
        self.poll()
        self._done_bytes = done_bytes
        if process_s() >= self._next_s:
            self._next_s = process_s() + _REPORT_EVERY_S
            text = f"the frozen weights {self.doing}: {done_bytes / 1e6:,.0f} of {self.total_bytes / 1e6:,.0f} MB"
            self.sink(events.Note(text=text, holds_up="files"))

    def add(self, size_bytes: int) -> None:
        """Note that this many more bytes are done."""
        self(self._done_bytes + size_bytes)
