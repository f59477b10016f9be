"""Scores a Shared Base on text that the trainer never trains on. Scoring that does not fit into memory is left out.

The held-out loss takes at most a hundredth of a round's computing, except in runs with few and small steps.

Shapes: H sequences of L tokens each, plus the token to predict.
"""

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import torch
from numpy.typing import NDArray
from torch import Tensor

from peers.data.masks import count_targets
from peers.models.chat_scoring import Answers, bits_per_answer_byte
from peers.models.reading import Reading
from peers.models.scoring import WINDOWS_AT_ONCE, evaluating
from peers.training.attempts import attempt, clean_up
from peers.training.sharding import is_sharded
from peers.training.step import InnerStep
from swarm.diloco.ranks import Ranks

_SHARE = 0.03
"""Share of a round's sequences: a forward pass costs a third of a step."""
_LEAST = 4
T = TypeVar("T")
Warn = Callable[[str], None]


class _Scoring:
    """Halves the sequences of a pass until they fit. Warns once for each spell in which not even one does."""

    def __init__(self, left_out: str, ranks: Ranks, warn: Warn) -> None:
        self._left_out = left_out
        self._ranks = ranks
        self._warn = warn
        self._has_warned = False

    def __call__(self, model: Any, score: Callable[[int], T], at_once: int) -> T | None:
        model.zero_grad(set_to_none=True)  # the last step has used them
        scores: list[T] = []
        while (failed := attempt(lambda size=at_once: scores.append(score(size)), self._ranks)) is not None:
            clean_up(model)
            if at_once == 1:
                if not self._has_warned:
                    self._warn(f"{self._left_out} while scoring does not fit into memory ({failed.cause})")
                self._has_warned = True
                return None
            at_once = (at_once + 1) // 2
        self._has_warned = False
        return scores[-1]


class HeldOutText:
    """A fixed set of held-out sequences, for the loss of every new base."""

    def __init__(self, tokens_HL: NDArray[Any], step: InnerStep, warn: Warn = lambda text: None) -> None:
        wanted = max(_LEAST, int(_SHARE * step.training.round_steps * step.training.batch_size))
        every = max(1, len(tokens_HL) // wanted)
        self._tokens_HL = torch.from_numpy(tokens_HL[::every][:wanted])
        self._step = step
        self._scoring = _Scoring("no held-out loss is shown", step.options.ranks, warn)

    def loss_of(self, model: Any) -> Tensor | None:
        """Mean nats a target []; None if there is too little text to hold any out, or too little memory."""
        if not len(self._tokens_HL):
            return None
        at_once = min(len(self._tokens_HL), self._step.accumulator.micro_batch)
        with evaluating(model):
            return self._scoring(model, lambda size: self._mean(model, size), at_once)

    def _mean(self, model: Any, at_once: int) -> Tensor:
        step = self._step
        total = torch.zeros((), device=step.device.kind)
        for piece_hL in self._tokens_HL.split(at_once):
            weight = count_targets(piece_hL) / step.training.sequence_length
            with step.accumulator.autocast():
                total += step.loss_of_text(model, piece_hL.to(step.device.kind)).float() * weight
        return total / (count_targets(self._tokens_HL) / step.training.sequence_length)


def make_vote_scorer(
    reading: Reading, text: bytes, window: int, ranks: Ranks, warn: Warn, answers: Sequence[Answers] = ()
) -> Callable[[Any], Sequence[float]]:
    """A scorer for quality votes: bits per byte of each piece of a text and of answers; none if memory is too short."""
    scoring = _Scoring("this peer casts no quality votes", ranks, warn)

    def pieces(model: Any, at_once: int) -> list[float]:
        of_text = reading.piecewise(text, window, at_once)(model) if text else ()
        return [*of_text, *(bits_per_answer_byte(model, each) for each in answers)]

    def score(model: Any) -> Sequence[float]:
        # A scorer of bytes halves larger passes by itself, and would leave the other ranks in the middle of a layer.
        most = 1 if is_sharded(model) else WINDOWS_AT_ONCE
        return scoring(model, lambda size: pieces(model, size), most) or ()

    return score
