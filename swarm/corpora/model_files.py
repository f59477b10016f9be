"""Brings every peer the files that belong to a run's model: tokenizer, chat template, buffers, licence and the like.

    STATE/model-files/    the files, with their contents (`folder.py`)

The files of an adopted model travel like a corpus of one shard, and the charter names their digest. They begin their
way inside the state 0 file, so that no node has the weights without them. Any other model needs only its tokenizer,
which comes from the run's first corpus.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np
from safetensors import SafetensorError, safe_open

from swarm.charter.manifest import Charter
from swarm.corpora import contents
from swarm.corpora.contents import PIECE_BYTES, Contents
from swarm.corpora.fetching import FileFetch, Report, fetch_contents
from swarm.corpora.folder import CorpusFolder
from swarm.errors import ModelError, StateError
from swarm.identity.peer_id import PeerId
from swarm.net.calls import Caller
from swarm.storage.disk import replace_file

FOLDER_NAME = "model-files"
MAX_BYTES = 512 * 10**6
"""Of all files together. The largest tokenizers have some 40 MB."""
UNTRAINED_NAME = "untrained.safetensors"
"""An adopted checkpoint's tensors outside its language model, such as a vision tower. It has a limit of its own."""
_PREFIX = "files/"
"""Of their tensors' names in a state 0 file."""

Files = Mapping[str, bytes]


def digest_of(charter: Charter) -> str:
    """The digest under which peers ask for the model's files; empty if none travel in this run."""
    return charter.model.files_digest or next((corpus.digest for corpus in charter.data.corpora), "")


def digest_over(files: Files) -> str:
    """The `files_digest` of a charter; empty without files."""
    return contents.digest_of(_contents(files)) if files else ""


def max_untrained_bytes(parameters: int) -> int:
    """Returns the limit for `UNTRAINED_NAME`. Large models have large towers, so it grows to the size of the base."""
    return max(MAX_BYTES, 4 * parameters)


def as_tensors(files: Files) -> dict[str, np.ndarray]:
    """The files as uint8 tensors of a state 0 file."""
    return {_PREFIX + name: np.frombuffer(data, np.uint8) for name, data in files.items()}


def unpack(state0: Path, digest: str, state: Path) -> CorpusFolder | None:
    """Puts the files of a state 0 file into a state folder; None if it has none with this digest. Raises StateError."""
    if not digest or not state0.exists():
        return None
    try:
        with safe_open(state0, "np") as opened:
            names: list[str] = opened.keys()
            ours = sorted(name.removeprefix(_PREFIX) for name in names if name.startswith(_PREFIX))

            def pieces(name: str) -> Iterator[bytes]:
                """Reads a file piece by piece, because a vision tower may not fit a small server's memory."""
                stored = opened.get_slice(_PREFIX + name)
                size_bytes = stored.get_shape()[0]
                for start in range(0, size_bytes, PIECE_BYTES):
                    yield stored[start : min(start + PIECE_BYTES, size_bytes)].tobytes()

            encoded = _encode_contents(ours, pieces)
            if contents.digest_of(encoded) != digest:
                return None
            folder = CorpusFolder.begin(state / FOLDER_NAME, encoded)
            for name in ours:
                replace_file(folder.path / name, pieces(name))
    except (SafetensorError, OSError, IndexError) as error:
        raise StateError(f"{state0} is not a state 0 file: {error}") from None
    return folder


def open_verified(state: Path, digest: str) -> CorpusFolder | None:
    """An adopted model's files in a state folder; None if one is missing or changed. Raises StateError."""
    folder = CorpusFolder.open(state / FOLDER_NAME, digest)
    return folder if folder and all(map(folder.is_intact, range(len(folder.files)))) else None


async def fetch(
    caller: Caller, donors: Sequence[PeerId], charter: Charter, state: Path, report: Report
) -> CorpusFolder | None:
    """Fetches the files that are missing or damaged in a state folder; None if the donors did not give them all.

    Raises:
        ModelError: the files are larger than their limits.
        StateError: the disk refuses.
    """
    folder = await fetch_contents(caller, donors, digest_of(charter), state / FOLDER_NAME, report)
    if folder is None:
        return None
    wanted = range(len(folder.files)) if charter.model.files_digest else folder.common
    sizes = {folder.files[number].name: folder.files[number].bytes for number in wanted}
    if sizes.pop(UNTRAINED_NAME, 0) > max_untrained_bytes(charter.model.parameters):
        raise ModelError("the untrained tensors beside this run's weights are larger than its model")
    if sum(sizes.values()) > MAX_BYTES:
        raise ModelError(f"the files beside this run's weights take more than {MAX_BYTES / 1e6:.0f} MB")
    bad_sources = set[PeerId]()
    for number in wanted:
        if await asyncio.to_thread(folder.is_intact, number):
            continue
        if not await FileFetch(caller, folder, number, bad_sources, report).run(donors):
            return None
    return folder


def _contents(files: Files) -> bytes:
    def pieces(name: str) -> Iterator[bytes]:
        data = files[name]
        return (data[at : at + PIECE_BYTES] for at in range(0, len(data), PIECE_BYTES))

    return _encode_contents(sorted(files), pieces)


def _encode_contents(names: Sequence[str], pieces: Callable[[str], Iterator[bytes]]) -> bytes:
    shard = tuple(contents.describe_file(name, pieces(name)) for name in names)
    return contents.encode(Contents(common=(), shards=(shard,)))
