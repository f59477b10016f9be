"""Gives every peer the files that accompany a run's model, such as its tokenizer, chat template, buffers and licence.

They are stored in `STATE/model-files/`, which has the layout of a corpus's folder (`folder.py`).

If the run continues a pretrained model, the charter names the digest of its files, and they travel like a corpus with
one shard. The founder packs them into the file of initial weights, so that no node has the weights without them. Any
other model needs only its tokenizer, which comes from the run's first corpus.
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
"""The limit for all files together. The largest tokenizers take about 40 MB."""
UNTRAINED_NAME = "untrained.safetensors"
"""The file of a checkpoint's tensors outside its language model, such as a vision tower. It has its own limit."""
_PREFIX = "files/"
"""The prefix of the tensors that hold these files inside a file of initial weights."""

Files = Mapping[str, bytes]
"""The contents of files, by name."""


def digest_of(charter: Charter) -> str:
    """Return the digest under which peers request the model's files, or "" if this run distributes none."""
    if charter.model.files_digest:
        return charter.model.files_digest
    corpora = charter.data.corpora
    return corpora[0].digest if corpora else ""


def digest_over(files: Files) -> str:
    """Compute the `files_digest` that a charter should name for these files, which is "" if there are none."""
    if not files:
        return ""

    def pieces(name: str) -> Iterator[bytes]:
        data = files[name]
        return (data[start : start + PIECE_BYTES] for start in range(0, len(data), PIECE_BYTES))

    return contents.digest_of(_encode_contents(sorted(files), pieces))


def max_untrained_bytes(parameters: int) -> int:
    """Return the size limit for `UNTRAINED_NAME`: that of the model itself in float32, but at least `MAX_BYTES`."""
    return max(MAX_BYTES, 4 * parameters)


def as_tensors(files: Files) -> dict[str, np.ndarray]:
    """Return the files as uint8 tensors, to be stored in a file of initial weights."""
    return {_PREFIX + name: np.frombuffer(data, np.uint8) for name, data in files.items()}


def unpack(weights_file: Path, digest: str, state: Path) -> CorpusFolder | None:
    """Extract the model's files from a file of initial weights into a state folder.

    Returns:
        Their folder, or None if the file does not exist or contains no files with this digest.

    Raises:
        StateError: The file is damaged, or the disk fails.
    """
    if not digest or not weights_file.exists():
        return None
    try:
        with safe_open(weights_file, "np") as tensors:
            keys: list[str] = tensors.keys()
            names = sorted(key.removeprefix(_PREFIX) for key in keys if key.startswith(_PREFIX))

            def pieces(name: str) -> Iterator[bytes]:
                """Read a file piece by piece, because a vision tower may not fit into a small server's memory."""
                tensor = tensors.get_slice(_PREFIX + name)
                size_bytes = tensor.get_shape()[0]
                for start in range(0, size_bytes, PIECE_BYTES):
                    yield tensor[start : min(start + PIECE_BYTES, size_bytes)].tobytes()

            encoded = _encode_contents(names, pieces)
            if contents.digest_of(encoded) != digest:
                return None
            folder = CorpusFolder.begin(state / FOLDER_NAME, encoded)
            for name in names:
                replace_file(folder.path / name, pieces(name))
    except (SafetensorError, OSError, IndexError) as error:
        raise StateError(f"{weights_file} is not a file of initial weights: {error}") from None
    return folder


def open_verified(state: Path, digest: str) -> CorpusFolder | None:
    """Return the folder of a pretrained model's files, or None if any is missing or changed. Raises StateError."""
    folder = CorpusFolder.open(state / FOLDER_NAME, digest)
    if folder is None:
        return None
    is_intact = all(folder.is_intact(number) for number in range(len(folder.files)))
    return folder if is_intact else None


async def fetch(
    caller: Caller, sources: Sequence[PeerId], charter: Charter, state: Path, report: Report
) -> CorpusFolder | None:
    """Fetch the model's files that are missing or damaged. Return their folder, or None if the sources lack some.

    Raises:
        ModelError: The files exceed their size limits.
        StateError: The disk fails.
    """
    folder = await fetch_contents(caller, sources, digest_of(charter), state / FOLDER_NAME, report)
    if folder is None:
        return None

    # Without a digest of its own, the folder is the first corpus, of which only the common files are needed.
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
        if not await FileFetch(caller, folder, number, bad_sources, report).run(sources):
            return None
    return folder


def _encode_contents(names: Sequence[str], pieces: Callable[[str], Iterator[bytes]]) -> bytes:
    """Describe these files as a corpus with a single shard."""
    shard = tuple(contents.describe_file(name, pieces(name)) for name in names)
    return contents.encode(Contents(common=(), shards=(shard,)))
