"""Scores a model on the answers of held-out conversations, in bits per byte like plain text.

Peers use these scores in *quality votes*, where they judge a proposed Shared Base. The conversations are divided into
*pieces* that are scored separately, so that the spread of the scores shows how certain they are.

Shapes: T tokens of one conversation; b sequences of L tokens each, plus the token to predict.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from peers.data.chat import Conversation, ModelCheck
from peers.data.gather import DataFile, select_scored_files
from peers.data.masks import count_targets, ids_of, is_target, mask_prompts, sequence_of
from peers.data.shards.chat_files import rows_of
from peers.data.shards.conversations import fill_sequences
from peers.data.tokens import TextTokenizer
from peers.documents.remarks import Remarks
from peers.models.loss import causal_loss
from peers.models.packing import within_documents
from peers.models.reading import Reading
from peers.models.scoring import MAX_PIECES, MAX_SCORED_BYTES, evaluating


class Answers(NamedTuple):
    """A piece of held-out conversations, packed into sequences."""

    tokens_bL: NDArray[np.int64]
    size_bytes: int
    """The size of the answers' text."""


def answer_bytes(tokens_T: NDArray[Any], tokenizer: TextTokenizer | None) -> int:
    """Return the size of the target tokens' text in UTF-8. Without a tokenizer, tokens are bytes."""
    targets: list[int] = ids_of(tokens_T[is_target(tokens_T)]).tolist()
    if tokenizer is None:
        return len(targets)
    return len(tokenizer.tokenizer.decode(targets).encode())


def first_answers(
    files: Sequence[DataFile], reading: Reading, length: int, remarks: Remarks | None = None
) -> list[Answers]:
    """Return the files' first conversations in up to 16 pieces, or none if no answer fits into `length` tokens.

    Raises:
        DataError: A file cannot be read.
        ModelError: The model has no usable chat template.
    """
    if not files:
        return []
    remarks = remarks or Remarks()
    remarks.check = ModelCheck(reading.folder)
    template = remarks.check.template
    files = select_scored_files(files)

    encoded: list[NDArray[Any]] = []
    for file in files:
        for conversation in _first_conversations(file, MAX_SCORED_BYTES // len(files), remarks):
            tokens = template.encode(conversation, length + 1)
            if tokens is not None:
                encoded.append(mask_prompts(tokens.ids, tokens.is_target))
    if not encoded:
        return []

    # Pack the conversations into sequences, and deal those out to the pieces.
    order, ends = fill_sequences(np.array([len(tokens_T) for tokens_T in encoded]), length + 1)
    sequences = [sequence_of((encoded[index] for index in indices), length) for indices in np.split(order, ends[:-1])]
    pieces = [np.stack(sequences[first::MAX_PIECES]) for first in range(min(MAX_PIECES, len(sequences)))]
    return [Answers(piece_bL, max(1, answer_bytes(piece_bL.ravel(), reading.tokenizer))) for piece_bL in pieces]


def bits_per_answer_byte(model: Any, answers: Answers) -> float:
    """Return the bits that a model needs per byte of the answers. It scores one sequence at a time, in eval mode."""
    loss = within_documents(model, causal_loss, boundary=0)
    rows = torch.from_numpy(answers.tokens_bL).split(1)
    with evaluating(model) as device:
        nats = sum(float(loss(model, row_1L.to(device))) * int(count_targets(row_1L)) for row_1L in rows)
    return nats / math.log(2) / answers.size_bytes


def _first_conversations(file: DataFile, size_bytes: int, remarks: Remarks) -> Iterator[Conversation]:
    """Yield a file's conversations until their text has reached `size_bytes`."""
    for row in rows_of(file, remarks=remarks):
        if isinstance(row, Conversation):
            yield row
            size_bytes -= row.text_bytes
            if size_bytes <= 0:
                return
