"""Scores a model on the answers of held-out conversations, for quality votes: in bits per byte, like plain text.

Shapes: T tokens of one conversation; b sequences of L tokens each, plus the token to predict.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from peers.data.chat import Conversation, ModelCheck
from peers.data.formats.remarks import Remarks
from peers.data.gather import DataFile, select_scored_files
from peers.data.masks import count_targets, ids_of, is_target, mask_prompts, sequence_of
from peers.data.shards.chat_files import rows_of
from peers.data.shards.conversations import fill_sequences
from peers.data.tokens import TextTokenizer
from peers.models.loss import causal_loss
from peers.models.packing import within_documents
from peers.models.reading import Reading
from peers.models.scoring import MAX_PIECES, MAX_SCORED_BYTES, evaluating


class Answers(NamedTuple):
    """Some packed conversations."""

    tokens_bL: NDArray[np.int64]
    size_bytes: int
    """Of their answers."""


def answer_bytes(tokens_T: NDArray[Any], words: TextTokenizer | None) -> int:
    """The UTF-8 bytes of the targets. Without `words`, tokens are bytes."""
    targets: list[int] = ids_of(tokens_T[is_target(tokens_T)]).tolist()
    return len(targets) if words is None else len(words.tokenizer.decode(targets).encode())


def first_answers(
    files: Sequence[DataFile], reading: Reading, length: int, remarks: Remarks | None = None
) -> list[Answers]:
    """The files' first conversations, in up to 16 pieces; none if no answer fits. Raises DataError or ModelError."""
    if not files:
        return []
    remarks = remarks or Remarks()
    check = remarks.check = ModelCheck(reading.folder)
    template, files = check.template, select_scored_files(files)
    found = [
        mask_prompts(tokens.ids, tokens.is_target)
        for file in files
        for conversation in _beginning(file, MAX_SCORED_BYTES // len(files), remarks)
        if (tokens := template.encode(conversation, length + 1)) is not None
    ]
    if not found:
        return []
    order_C, ends_R = fill_sequences(np.array([len(each) for each in found]), length + 1)
    rows = [sequence_of((found[number] for number in row), length) for row in np.split(order_C, ends_R[:-1])]
    pieces = [np.stack(rows[first::MAX_PIECES]) for first in range(min(MAX_PIECES, len(rows)))]
    return [Answers(piece_bL, max(1, answer_bytes(piece_bL.ravel(), reading.words))) for piece_bL in pieces]


def bits_per_answer_byte(model: Any, answers: Answers) -> float:
    """One sequence at a time, in evaluation mode. The model's mode is restored."""
    loss, rows = within_documents(model, causal_loss, boundary=0), torch.from_numpy(answers.tokens_bL).split(1)
    with evaluating(model) as device:
        nats = sum(float(loss(model, row_1L.to(device))) * int(count_targets(row_1L)) for row_1L in rows)
    return nats / math.log(2) / answers.size_bytes


def _beginning(file: DataFile, size_bytes: int, remarks: Remarks) -> Iterator[Conversation]:
    for row in rows_of(file, remarks=remarks):
        if isinstance(row, Conversation):
            yield row
            if (size_bytes := size_bytes - row.text_bytes) <= 0:
                return
