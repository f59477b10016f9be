"""Draws the small sample of an evaluation data set on which a peer measures the Shared Base's loss.

An example is a conversation or a passage of one document, and the sample has the first examples of some files. The
trainer's scratch folder remembers how many came from which file, so that added files and rows do not change the sample.
That record has hashes of names and no text, so a withdrawal has nothing to erase in it.

Shapes: T tokens of one example, S examples.
"""

import math
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

import blake3
import msgspec
import numpy as np
from numpy.typing import NDArray

from peers.data.chat import Conversation, ModelCheck
from peers.data.evaluation import ScoredData
from peers.data.gather import DataFile
from peers.data.masks import is_target, mask_prompts
from peers.data.shards.chat_files import has_conversations, rows_of
from peers.data.shards.pieces import TextFile, pieces_of
from peers.documents.remarks import Remarks
from peers.models.reading import Reading
from peers.training.sequence_scoring import Tokens, sample_digest
from swarm.diloco.evaluation import Measurement
from swarm.errors import DataError, StateError
from swarm.storage.disk import replace_file

MAX_EXAMPLES = 32
MIN_EXAMPLES = 4
"""Fewer examples give no useful interval."""
_MAX_PASSAGE_TOKENS = 256
_RECORD_NAME = "evaluation-samples.json"
_OWNER_ONLY = 0o600


@dataclass(frozen=True)
class EvaluationSample:
    """The scored examples of one data set."""

    data: ScoredData
    sequences: list[Tokens]

    @property
    def subject(self) -> str:
        """What messages call it."""
        return f"the data set {self.data.name}"

    def measure(self, nats_S: NDArray[np.float64]) -> Measurement:
        """Return each example's loss in nats per token, given its summed loss."""
        target_counts = [int(is_target(tokens_T).sum()) for tokens_T in self.sequences]
        return Measurement(
            name=self.data.name,
            values=(nats_S / target_counts).tolist(),
            weights=target_counts,
            kind="loss",
            language=self.data.language,
            dataset=self.data.dataset,
            sample=sample_digest(self.sequences),
        )


class SampleReader:
    """Reads the samples of the evaluation data sets in one data folder."""

    def __init__(self, folder: bytes, scratch: Path, reading: Reading, sequence_length: int, remarks: Remarks) -> None:
        self._folder = folder
        self._record_path = scratch / _RECORD_NAME
        self._reading = reading
        self._sequence_length = sequence_length
        self._remarks = remarks
        self._counts: dict[str, dict[str, int]] = {}
        """For each data set, the number of examples from each file, by the hash of its name."""
        with suppress(OSError, ValueError, msgspec.DecodeError):  # the samples are then drawn anew
            self._counts = msgspec.json.decode(self._record_path.read_bytes(), type=dict[str, dict[str, int]])

    def read(self, data: ScoredData) -> EvaluationSample:
        """Return the recorded sample of a data set, or a new one if some of that is gone.

        Raises:
            DataError: A file cannot be read, or there is too little text.
            ModelError: There are conversations, and the model has no usable chat template.
        """
        files = {blake3.blake3(os.path.relpath(file.path, self._folder)).hexdigest(8): file for file in data.files}
        by_file = self._read_recorded(files, self._counts.get(data.dataset, {}))
        if not by_file:
            by_file = self._draw(files)

        sequences = [tokens_T for examples in by_file.values() for tokens_T in examples]
        if len(sequences) < MIN_EXAMPLES:
            raise DataError(
                f"it has too little text. A score needs {MIN_EXAMPLES} documents, passages of {self._passage_tokens} "
                f"tokens, or conversations with an answer within {self._sequence_length:,} tokens: add some"
            )
        self._counts[data.dataset] = {key: len(examples) for key, examples in by_file.items() if examples}
        return EvaluationSample(data, sequences)

    def save(self) -> None:
        """Record the samples for the next start."""
        if self._counts:
            with suppress(StateError):  # the same files give the same sample anyway
                replace_file(self._record_path, [msgspec.json.encode(self._counts)], mode=_OWNER_ONLY)

    @property
    def _passage_tokens(self) -> int:
        return min(self._sequence_length, _MAX_PASSAGE_TOKENS)

    def _read_recorded(self, files: Mapping[str, DataFile], counts: Mapping[str, int]) -> dict[str, list[Tokens]]:
        """Return the recorded number of examples from each file, or nothing if one of them is missing."""
        by_file: dict[str, list[Tokens]] = {}
        for key, count in counts.items():
            if key not in files or not 0 < count <= MAX_EXAMPLES:
                return {}
            by_file[key] = self._first_examples(files[key], count)
            if len(by_file[key]) < count:
                return {}
        return by_file

    def _draw(self, files: Mapping[str, DataFile]) -> dict[str, list[Tokens]]:
        """Return about equally many examples from each of some files, which the hashes of their names select."""
        candidates: dict[str, list[Tokens]] = {}
        for key in sorted(files):
            examples = self._first_examples(files[key], MAX_EXAMPLES)
            if examples:
                candidates[key] = examples
            if len(candidates) == MAX_EXAMPLES:
                break

        # Short files come first, so that the longer ones make up for what they lack.
        by_file: dict[str, list[Tokens]] = {}
        missing = MAX_EXAMPLES
        for key in sorted(candidates, key=lambda key: len(candidates[key])):
            share = math.ceil(missing / (len(candidates) - len(by_file)))
            by_file[key] = candidates[key][:share]
            missing -= len(by_file[key])
        return by_file

    def _first_examples(self, file: DataFile, count: int) -> list[Tokens]:
        examples = self._conversations(file) if has_conversations(file) else self._passages(file)
        return list(islice(examples, count))

    def _passages(self, file: DataFile) -> Iterator[Tokens]:
        """Yield a file's text in passages, each after the token that precedes a document."""
        encoding = self._reading.encoding
        first_token = encoding.boundary if encoding.bos is None else encoding.bos
        for piece in pieces_of(TextFile.on_disk(file), encoding.separator, lambda _: None, self._remarks):
            ids: list[int] = encoding.encode([piece]).tokens_T.tolist()
            for start in range(0, len(ids), self._passage_tokens):
                passage = [first_token, *ids[start : start + self._passage_tokens]]
                yield mask_prompts(passage, [True] * len(passage))

    def _conversations(self, file: DataFile) -> Iterator[Tokens]:
        """Yield a file's conversations, with only their answers as targets."""
        check = self._remarks.check
        if not isinstance(check, ModelCheck):
            check = ModelCheck(self._reading.folder)
            self._remarks.check = check
        for row in rows_of(file, remarks=self._remarks):
            tokens = check.template.encode(row, self._sequence_length + 1) if isinstance(row, Conversation) else None
            if tokens is not None:
                yield mask_prompts(tokens.ids, tokens.is_target)
