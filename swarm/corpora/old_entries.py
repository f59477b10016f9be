"""Tells model files from text in the ledgers of releases before 0.10, which gave both the kind `corpus`.

An entry names a folder's digest in its permit, and the digest of its frame. Both are compared with the files in the
state folder, so a missing or changed file leaves an entry unclear, and never turns text into a model file.
"""

from collections.abc import Iterator
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from blake3 import blake3

from swarm.corpora import model_files
from swarm.corpora.contents import CONTENTS_NAME, MAX_CONTENTS_BYTES, decode, piece_digests, pieces_of
from swarm.corpora.folder import CorpusFolder
from swarm.errors import DataError, StateError
from swarm.net import wire
from swarm.sovereignty.entry import Entry
from swarm.sovereignty.permit import Kind


class OldEntries:
    """Recognises the `corpus` entries of one state folder's ledger."""

    def __init__(self, state: Path) -> None:
        self._state = state

    def kind_of(self, entry: Entry) -> Kind | None:
        """The kind that this entry would have today; None if the state folder does not tell."""
        if entry.permit not in self._textless:
            return None
        frames = self._textless[entry.permit]
        return Kind.MODEL_FILES if frames is None or entry.digest in frames else Kind.CORPUS

    @cached_property
    def _textless(self) -> dict[str, set[str] | None]:
        """By permit, the digests of the frames without text; None if no frame has any."""
        found: dict[str, set[str] | None] = {}
        lists = *self._state.glob(f"{model_files.FOLDER_NAME}/*.pieces"), *self._state.glob(f"*/*/{CONTENTS_NAME}")
        for path in filter(Path.is_file, lists):
            with suppress(OSError, DataError, StateError), path.open("rb") as file:
                encoded = file.read(MAX_CONTENTS_BYTES + 1)
                folder = CorpusFolder(path.parent, encoded, decode(encoded))
                if all(map(folder.is_intact, folder.common)):
                    frames = {blake3(wire.encode(frame)).hexdigest() for frame in _common_frames(folder)}
                    found[f"corpus/{folder.digest[:16]}"] = frames if folder.text else None
        return found


def _common_frames(folder: CorpusFolder) -> Iterator[wire.Frame]:
    yield wire.CorpusIs(folder.encoded)
    for file in folder.contents.common:
        yield wire.CorpusFileIs(piece_digests(pieces_of(folder.path / file.name)))
        for index, data in enumerate(pieces_of(folder.path / file.name)):
            yield wire.CorpusPiece(index, data)
