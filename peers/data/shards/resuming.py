"""Stores how many training sequences a peer has drawn from some text, so that a restart does not repeat them.

A sampler's order depends only on its text, its seed and the sequence length, so this one number is enough to resume.
"""

from pathlib import Path

import msgspec
from msgspec.structs import replace

from swarm.charter.manifest import Training
from swarm.errors import StateError
from swarm.storage.disk import read_file, replace_file

POSITION_FILE = "drawn.json"


class _StoredPosition(msgspec.Struct, frozen=True, kw_only=True):
    """The content of a position file: a number of sequences, and the settings for which it is valid."""

    corpus: str
    seed: int
    sequence_length: int
    sequences: int


class CorpusPosition:
    """The number of sequences that a peer has drawn from some text, stored so that a restart can resume there."""

    def __init__(self, folder: Path, training: Training, seed: int, corpus: str, name: str = POSITION_FILE) -> None:
        """Use the file `name` in `folder`. `corpus` identifies the text, for example by its digest."""
        self._path = folder / name
        self._start = _StoredPosition(corpus=corpus, seed=seed, sequence_length=training.sequence_length, sequences=0)

    def load(self) -> int:
        """Return the stored number of sequences, or 0 if it was stored for another text, seed or sequence length."""
        try:
            stored = msgspec.json.decode(read_file(self._path) or b"{}", type=_StoredPosition)
        except StateError, msgspec.DecodeError:
            return 0
        has_same_settings = replace(stored, sequences=0) == self._start
        return stored.sequences if has_same_settings else 0

    def keep(self, sequences: int) -> None:
        """Store the number of drawn sequences. Raises StateError if it cannot be written."""
        replace_file(self._path, [msgspec.json.encode(replace(self._start, sequences=sequences))], mode=0o600)
