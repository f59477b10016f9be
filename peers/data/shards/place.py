"""Keeps a peer's place in its text over restarts: one small file in the trainer's scratch folder."""

from pathlib import Path

import msgspec

from swarm.charter.manifest import Training
from swarm.errors import StateError
from swarm.storage.disk import read_file, replace_file

NAME = "drawn.json"


class _Drawn(msgspec.Struct, frozen=True, kw_only=True):
    corpus: str
    seed: int
    sequence_length: int
    sequences: int


class CorpusPosition:
    """One peer's place in one corpus."""

    def __init__(self, folder: Path, training: Training, seed: int, corpus: str) -> None:
        """`corpus` is the digest of the text."""
        self._path = folder / NAME
        self._now = _Drawn(corpus=corpus, seed=seed, sequence_length=training.sequence_length, sequences=0)

    def before(self) -> int:
        """Sequences that an earlier trainer drew; 0 if it had another text, seed or sequence length."""
        try:
            before = msgspec.json.decode(read_file(self._path) or b"{}", type=_Drawn)
        except (StateError, msgspec.DecodeError):
            return 0
        return before.sequences if msgspec.structs.replace(before, sequences=0) == self._now else 0

    def keep(self, sequences: int) -> None:
        """Notes the number of drawn sequences. If the disk refuses, a restart repeats some text."""
        now = msgspec.structs.replace(self._now, sequences=sequences)
        try:
            replace_file(self._path, [msgspec.json.encode(now)], mode=0o600)
        except StateError:
            return
