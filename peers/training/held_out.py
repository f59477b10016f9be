"""Scores a Shared Base on text that the trainer never trains on. Scoring is skipped while it does not fit into memory.

`HeldOutText` measures the loss that the peer shows. `make_vote_scorer` serves *quality votes*, in which peers judge a
proposed Shared Base.

Shapes: H sequences of L tokens each, plus the token to predict; T targets in them; E examples.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from statistics import fmean
from typing import Any

import numpy as np
import torch
from blake3 import blake3
from numpy.typing import NDArray
from torch import Tensor

from peers.data.masks import NO_TARGET, begins_document, is_target
from peers.models.chat_scoring import Answers, answer_bytes, bits_per_answer_byte
from peers.models.reading import Reading
from peers.models.scoring import MAX_PIECES, MAX_SCORED_BYTES, WINDOWS_AT_ONCE, evaluating
from peers.training.attempts import attempt, clean_up
from peers.training.sharding import is_sharded
from peers.training.step import InnerStep
from swarm.diloco.evaluation import Measurement
from swarm.diloco.ranks import Ranks
from swarm.errors import NetworkError
from swarm.node.training.link import TrainerEnd
from swarm.node.training.messages import HeldOut
from swarm.telemetry.paired import MIN_PAIRS
from swarm.telemetry.scores import MAX_NAME_CHARACTERS, MAX_SERIES
from swarm.text.escaping import printable

MAX_SAMPLES = MAX_SERIES // 2 - 1
"""The most data sets or corpora with a score. The other series are left for the total, evaluation data and exams."""
# These two choose the sequences whose loss goes into the records, so a change would break the curves of existing runs.
_SCORED_SHARE = 0.03
"""The share of a round's sequences that is scored. A forward pass costs a third of a step."""
_MIN_SEQUENCES = 2
"""Even if one sequence has enough examples, they may all come from one place in the text."""
_DIGEST_BYTES = 4
_MIN_VOTE_PIECES = 4
"""A vote allows for chance only if it has the losses of this many pieces."""
Warn = Callable[[str], None]


class ShrinkingScorer:
    """Runs a scoring function with ever fewer sequences a pass until it fits into memory.

    If not even one sequence fits, it warns once, and again only after scoring has worked in between.
    """

    def __init__(self, consequence: str, ranks: Ranks, warn: Warn) -> None:
        self._consequence = consequence
        self._ranks = ranks
        self._warn = warn
        self._has_warned = False

    def __call__[T](self, model: Any, score: Callable[[int], T], pass_size: int) -> T | None:
        """Return `score(size)` for the largest size that fits, or None if none does."""
        model.zero_grad(set_to_none=True)  # the last step has used them
        scores: list[T] = []  # `attempt` returns only a failure, so the score comes back through this list
        while True:
            failure = attempt(lambda size=pass_size: scores.append(score(size)), self._ranks)
            if failure is None:
                self._has_warned = False
                return scores[-1]

            clean_up(model)
            if pass_size == 1:
                if not self._has_warned:
                    self._warn(f"{self._consequence} while scoring does not fit into memory ({failure.cause})")
                self._has_warned = True
                return None
            pass_size = (pass_size + 1) // 2


def digest_of_sample(content: bytes) -> str:
    """Return a digest for `Measurement.sample`. It is short, because it has only to show that the sample changed."""
    return blake3(content).hexdigest(_DIGEST_BYTES)


class HeldOutText:
    """A fixed set of held-out sequences, whose losses can be compared between Shared Bases.

    The comparison pairs *examples*. Each conversation is one, and so is each sequence of plain text.
    """

    def __init__(
        self, tokens_HL: NDArray[Any], step: InnerStep, warn: Warn = lambda text: None, min_sequences: int = 0
    ) -> None:
        """Choose as many of the sequences as cost a hundredth of a round, or `min_sequences` if that is more."""
        round_sequences = step.training.round_steps * step.training.batch_size
        tokens_HL = choose_sequences(tokens_HL, max(min_sequences, int(_SCORED_SHARE * round_sequences)))
        self._tokens_HL = tokens_HL
        self._is_target_HL: NDArray[np.bool_] = is_target(tokens_HL[:, 1:])
        self._example_T = _example_of_each_target(tokens_HL)
        self._digest = digest_of_sample(tokens_HL.tobytes())
        self._step = step
        self._scorer = ShrinkingScorer("no held-out loss is shown", step.options.ranks, warn)

    def measure(self, model: Any, *, name: str, dataset: str, language: str) -> Measurement | None:
        """Return each example's loss per target as a measurement with these labels, or None as `nats_of` does."""
        nats_HL = self.nats_of(model)
        if nats_HL is None:
            return None
        nats_T = nats_HL.cpu().numpy()[self._is_target_HL]
        nats_E = np.bincount(self._example_T, weights=nats_T)
        targets_E = np.bincount(self._example_T)
        return Measurement(
            name=printable(name[:MAX_NAME_CHARACTERS]),
            values=(nats_E / targets_E).tolist(),
            weights=targets_E.tolist(),
            kind="loss",
            language=language,
            dataset=dataset,
            sample=self._digest,
        )

    def nats_of(self, model: Any) -> Tensor | None:
        """Return each token's loss [H, L] in nats, or None if no text is held out or memory is short."""
        if not len(self._tokens_HL):
            return None
        pass_size = min(len(self._tokens_HL), self._step.accumulator.micro_batch)
        with evaluating(model):
            return self._scorer(model, lambda size: self._nats_in_passes(model, size), pass_size)

    def _nats_in_passes(self, model: Any, pass_size: int) -> Tensor:
        step = self._step
        sequences, length = self._is_target_HL.shape
        nats_HL = torch.zeros(sequences, length, device=step.device.kind)
        for first in range(0, sequences, pass_size):
            rows = slice(first, first + pass_size)
            # The padding after the last target needs no computing.
            used_length = int(np.flatnonzero(self._is_target_HL[rows].any(0))[-1]) + 1
            tokens = torch.from_numpy(self._tokens_HL[rows, : used_length + 1].copy())
            with step.accumulator.autocast():
                nats_HL[rows, :used_length] = step.token_nats(model, tokens.to(step.device.kind))
        return nats_HL


def combine(measurements: Sequence[Measurement], name: str) -> Measurement:
    """Return one measurement of the sequences of several samples."""
    digests = " ".join(measurement.sample for measurement in measurements)
    return Measurement(
        name=name,
        kind="loss",
        values=[loss for measurement in measurements for loss in measurement.values],
        weights=[count for measurement in measurements for count in measurement.weights],
        sample=digest_of_sample(digests.encode()),
    )


def report_loss(end: TrainerEnd, round_number: int, measurement: Measurement, *, is_shared: bool) -> None:
    """Tell the node a base's held-out loss, which it states in the records if all peers score the same text."""
    is_finite = all(map(math.isfinite, measurement.values))
    mean = fmean(measurement.values, measurement.weights) if is_finite else None
    with suppress(NetworkError):  # the node may have sent `Stop` and ended
        end.send(HeldOut(round_number, mean, is_shared=is_shared))


def choose_sequences(tokens_HL: NDArray[Any], wanted: int) -> NDArray[Any]:
    """Return `wanted` evenly spaced sequences that have targets, or more if a paired interval needs more examples."""
    count = max(wanted, _MIN_SEQUENCES)
    while True:
        stride = max(1, len(tokens_HL) // count)
        chosen_HL = tokens_HL[::stride][:count]
        chosen_HL = chosen_HL[is_target(chosen_HL[:, 1:]).any(1)]
        examples = len(np.unique(_example_of_each_target(chosen_HL)))
        if examples >= MIN_PAIRS or count >= len(tokens_HL):
            return chosen_HL
        count += 1


def _example_of_each_target(tokens_HL: NDArray[Any]) -> NDArray[np.intp]:
    """Return for each target [T] the number of its example. Examples without targets get no number."""
    begins_example_HL = begins_document(tokens_HL)
    begins_example_HL[:, 0] = True
    example_HL = begins_example_HL.cumsum().reshape(tokens_HL.shape)
    example_T = example_HL[:, 1:][is_target(tokens_HL[:, 1:])]
    return np.unique(example_T, return_inverse=True)[1]


def vote_pieces(tokens_HL: NDArray[np.int64], reading: Reading) -> list[Answers]:
    """Divide held-out sequences into the pieces on which a quality vote is scored, with about 64 KiB in all."""
    if not len(tokens_HL):
        return []
    size_bytes = answer_bytes(tokens_HL[:, 1:].ravel(), reading.tokenizer)
    stride = max(1, math.ceil(size_bytes / MAX_SCORED_BYTES))
    tokens_HL = tokens_HL[::stride].copy()
    if reading.bos is not None:  # as in training, where conversations stay as their template wrote them
        tokens_HL[~begins_document(tokens_HL[:, 0]), 0] = reading.bos

    if len(tokens_HL) >= _MIN_VOTE_PIECES:
        pieces = [tokens_HL[first::MAX_PIECES] for first in range(min(MAX_PIECES, len(tokens_HL)))]
    else:
        # There are too few sequences, so each piece is all of them, with only a part of the targets counted.
        pieces: list[NDArray[np.int64]] = []
        for columns in np.array_split(np.arange(tokens_HL.shape[1]), _MIN_VOTE_PIECES):
            piece_HL = tokens_HL | NO_TARGET
            piece_HL[:, columns] = tokens_HL[:, columns]
            pieces.append(piece_HL)

    scored = [piece_HL[is_target(piece_HL[:, 1:]).any(1)] for piece_HL in pieces]
    return [
        Answers(piece_hL, max(1, answer_bytes(piece_hL[:, 1:].ravel(), reading.tokenizer)))
        for piece_hL in scored
        if len(piece_hL)
    ]


def make_vote_scorer(
    reading: Reading, text: bytes, window: int, ranks: Ranks, warn: Warn, answers: Sequence[Answers] = ()
) -> Callable[[Any], Sequence[float]]:
    """Return the function that scores a model for quality votes.

    It returns the bits per byte of each piece of `text` and of each of `answers`, or nothing if memory is too short.
    """
    scorer = ShrinkingScorer("this peer casts no quality votes", ranks, warn)

    def score_pieces(model: Any, pass_size: int) -> list[float]:
        text_scores = reading.piecewise_scorer(text, window, pass_size)(model) if text else ()
        answer_scores = [bits_per_answer_byte(model, group) for group in answers]
        return [*text_scores, *answer_scores]

    def score(model: Any) -> Sequence[float]:
        # On running out of memory, the text's scorer would halve its pass on this rank alone. Under FSDP, that would
        # leave the other ranks waiting in the middle of a layer, so passes are as small as possible from the start.
        max_pass_size = 1 if is_sharded(model) else WINDOWS_AT_ONCE
        scores = scorer(model, lambda size: score_pieces(model, size), max_pass_size)
        return scores or ()

    return score
