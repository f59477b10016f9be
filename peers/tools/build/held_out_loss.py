"""Measures a model's loss on the text that the member's peer holds out (`held_out_part.py`), in a build's worker."""

from dataclasses import replace
from typing import Any

import numpy as np

from peers.models.chat_scoring import bits_per_answer_byte
from peers.models.reading import Reading
from peers.tools.build.jobs import HeldOutPart
from peers.training.held_out import vote_pieces


class HeldOutScorer:
    """Scores models on the same sample as the peer's quality votes, which has about 64 KiB at most."""

    def __init__(self, part: HeldOutPart, reading: Reading) -> None:
        if part.has_bos and reading.tokenizer is not None:
            reading = replace(reading, bos=reading.tokenizer.bos)
        self._pieces = vote_pieces(np.array(part.sequences, np.int64), reading)
        self.scored_bytes = sum(piece.size_bytes for piece in self._pieces)

    def bits_per_byte(self, model: Any) -> float:
        """Return the bits that the model needs per byte. In conversations, only the answers count.

        The model's mode is restored, so this may be called between training steps.
        """
        bits = sum(bits_per_answer_byte(model, piece) * piece.size_bytes for piece in self._pieces)
        return bits / self.scored_bytes
