"""Distinguishes model files from text in old ledgers. Releases before 0.10 recorded both under the kind `corpus`.

A ledger has an entry for each message (frame) that was sent, with the frame's digest and the id of its permit. That id
names the folder that the frame came from. This module rebuilds the frames of that folder's model files from the state
folder, and looks for the entry's digest among them. A missing or changed file therefore leaves an entry unclassified,
and can never make text pass for a model file.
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
    """Classifies the `corpus` entries in one state folder's ledger."""

    def __init__(self, state: Path) -> None:
        self._state = state

    def kind_of(self, entry: Entry) -> Kind | None:
        """Return the kind that this entry would have today, or None if the state folder does not show it."""
        if entry.permit not in self._model_frames:
            return None
        digests = self._model_frames[entry.permit]
        if digests is None or entry.digest in digests:
            return Kind.MODEL_FILES
        return Kind.CORPUS

    @cached_property
    def _model_frames(self) -> dict[str, set[str] | None]:
        """For each intact folder's permit, the digests of its frames without text, or None if it has no text at all."""
        by_permit: dict[str, set[str] | None] = {}
        paths = [*self._state.glob(f"{model_files.FOLDER_NAME}/*.pieces"), *self._state.glob(f"*/*/{CONTENTS_NAME}")]
        for path in filter(Path.is_file, paths):
            with suppress(OSError, DataError, StateError), path.open("rb") as file:
                encoded = file.read(MAX_CONTENTS_BYTES + 1)
                folder = CorpusFolder(path.parent, encoded, decode(encoded))
                if all(map(folder.is_intact, folder.common)):
                    digests = {blake3(wire.encode(frame)).hexdigest() for frame in _common_frames(folder)}
                    by_permit[f"corpus/{folder.digest[:16]}"] = digests if folder.text else None
        return by_permit


def _common_frames(folder: CorpusFolder) -> Iterator[wire.Frame]:
    """Yield every frame in which a folder's list of files or its common files, such as the tokenizer, can be sent."""
    yield wire.CorpusIs(folder.encoded)
    for file in folder.contents.common:
        path = folder.path / file.name
        yield wire.CorpusFileIs(piece_digests(pieces_of(path)))
        for index, data in enumerate(pieces_of(path)):
            yield wire.CorpusPiece(index, data)
