"""Computes the loss of each of many token sequences, in passes that fit beside the trainer's own memory.

Shapes: T tokens of one sequence, with the flags of `peers.data.masks`; B sequences of L tokens in a pass; S sequences.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import blake3
import numpy as np
import torch
from numpy.typing import NDArray

from peers.data.masks import NO_TARGET
from peers.models.loss import token_nats_for
from peers.models.scoring import evaluating
from peers.training.held_out import ShrinkingScorer
from peers.training.step import InnerStep
from swarm.clock import process_s
from swarm.diloco.ranks import Ranks
from swarm.node.training.messages import Busy, FromTrainer, Warned

_PROGRESS_INTERVAL_S = 10.0
_LONG_PAUSE_S = 60.0
_DIGEST_BYTES = 8
Tokens = NDArray[np.uint32]


@dataclass(frozen=True, kw_only=True)
class Passes:
    """How the trainer runs its forward passes. Two fields are functions, since they change when memory runs short."""

    sequence_length: int
    micro_batch: Callable[[], int]
    autocast: Callable[[], AbstractContextManager[object]]
    ranks: Ranks

    @classmethod
    def of(cls, step: InnerStep) -> Passes:
        """Describe the passes of ordinary training."""
        return cls(
            sequence_length=step.training.sequence_length,
            micro_batch=lambda: step.accumulator.micro_batch,
            autocast=lambda: step.accumulator.autocast(),
            ranks=step.options.ranks,
        )


class SequenceScorer:
    """Scores models on a fixed list of sequences. All ranks make the same calls."""

    def __init__(
        self, subject: str, sequences: Sequence[Tokens], passes: Passes, send: Callable[[FromTrainer], None]
    ) -> None:
        """`subject`, such as "the exam law", appears in the progress and the warnings that `send` takes to the node."""
        self._subject = subject
        self._sequences = sequences
        self._passes = passes
        self._send = send
        self._has_warned_of_pause = False
        self._within_memory = ShrinkingScorer(f"{subject} gets no score", passes.ranks, lambda text: send(Warned(text)))

    def nats_of(self, model: Any) -> NDArray[np.float64] | None:
        """Return the summed loss of each sequence's targets [S], or None if memory is too short at present."""
        with evaluating(model) as device:
            return self._within_memory(model, lambda size: self._score(model, device, size), self._passes.micro_batch())

    def _score(self, model: Any, device: Any, micro_batch: int) -> NDArray[np.float64]:
        max_tokens = micro_batch * self._passes.sequence_length
        # One question may be longer than a whole pass of training, so no memory is planned for all of its logits.
        loss = token_nats_for(model, max_tokens, memory_bytes=0)
        nats_S = np.empty(len(self._sequences))
        total_tokens = sum(map(len, self._sequences))
        scored_tokens = 0
        began_s = process_s()
        reported_s = began_s
        for indices in self._batches(max_tokens):
            batch = [self._sequences[index] for index in indices]
            with self._passes.autocast():
                nats_BL = loss(model, _pad(batch).to(device))
            nats_S[indices] = nats_BL.sum(1).cpu().numpy()

            scored_tokens += sum(map(len, batch))
            if process_s() - reported_s >= _PROGRESS_INTERVAL_S:
                done = round(scored_tokens / total_tokens, 2)
                self._send(Busy(f"the trainer scores {self._subject}: {done:.0%}", done))
                reported_s = process_s()
        self._warn_of_long_pause(process_s() - began_s)
        return nats_S

    def _warn_of_long_pause(self, duration_s: float) -> None:
        if duration_s >= _LONG_PAUSE_S and not self._has_warned_of_pause:
            self._has_warned_of_pause = True
            text = f"scoring {self._subject} pauses training for {duration_s:,.0f} s: shorten it if you miss rounds"
            self._send(Warned(text))

    def _batches(self, max_tokens: int) -> Iterator[list[int]]:
        """Yield the indices for each pass. The longest sequences come first, so a shortage of memory shows early."""
        lengths = [len(tokens_T) - 1 for tokens_T in self._sequences]
        order = sorted(range(len(lengths)), key=lambda index: -lengths[index])
        start = 0
        while start < len(order):
            rows = max(1, max_tokens // lengths[order[start]])
            yield order[start : start + rows]
            start += rows


def _pad(sequences: Sequence[Tokens]) -> torch.Tensor:
    """Return sequences as one batch. Padding at the end needs no attention mask, because the model is causal."""
    tokens_BL = np.full((len(sequences), max(map(len, sequences))), NO_TARGET, np.int64)
    for row, tokens_T in enumerate(sequences):
        tokens_BL[row, : len(tokens_T)] = tokens_T
    return torch.from_numpy(tokens_BL)


def sample_digest(sequences: Sequence[Tokens]) -> str:
    """Return a short digest, by which the node notices that scores are no longer comparable."""
    hasher = blake3.blake3()
    for tokens_T in sequences:
        hasher.update(len(tokens_T).to_bytes(8))
        hasher.update(tokens_T.tobytes())
    return hasher.hexdigest(_DIGEST_BYTES)
