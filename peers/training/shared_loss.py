"""Follows the Shared Base's loss on the held-out text of the run's corpora, which no peer trains on.

Two kinds of sample are scored:

- Each corpus in force has a sample of up to 64 sequences, which gives the losses and intervals that the user sees. A
  peer with text of its own has only the run's replay corpus, whose loss shows how much the model forgets.
- The *recorded* sample is a few sequences of one founding corpus. Its loss goes into the records and raises the alarms.
  So it must be cheap enough for the slowest peer to score often, and the same in every round and in every release.

Only the first rank reads text, and all ranks score. Shapes: H sequences of L tokens each, plus the token to predict.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

import msgspec
import numpy as np
from numpy.typing import NDArray

from peers.data.shards.held_out import what_is_held_out
from peers.data.shards.sampler import held_out_by_position
from peers.data.shards.text import shard_path
from peers.training.context import TrainerContext
from peers.training.held_out import MAX_SAMPLES, HeldOutText, combine, report_loss
from peers.training.step import InnerStep
from swarm.corpora import mailbox
from swarm.diloco.evaluation import Measurement
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.errors import DataError
from swarm.telemetry.scores import REPLAY_PREFIX

_RUN_TEXT = "the run's text"
# One corpus's sample may take about ten seconds on a home PC, because the first score delays the first update.
_CPU_SAMPLE_FLOP = 0.5e12
_GPU_SAMPLE_FLOP = 300e12
_FORWARD_FLOP_PER_PARAMETER = 2


class ScoredText(Protocol):
    """A fixed set of held-out sequences, such as a `HeldOutText`."""

    def measure(self, model: Any, *, name: str, dataset: str, language: str) -> Measurement | None:
        """Return each example's loss with these labels, or None if memory is too short."""
        ...


class _Sample(msgspec.Struct, frozen=True, array_like=True):
    """The held-out sequences of one corpus, as they travel to the other ranks."""

    corpus: str
    digest: str
    tokens: bytes


class _Changes(msgspec.Struct, array_like=True):
    """How the run's corpora differ from those that the trainer knows."""

    added: list[_Sample]
    removed_digests: list[str]


def follow_recorded_loss(context: TrainerContext, step: InnerStep, optimizer: SwarmOptimizer) -> bool:
    """Have the optimizer score the recorded sample from its current base on. Return whether this peer has it."""
    if context.provided is None:
        return False
    mixture = context.provided
    tokens_HL = _sequences_in(context.ranks.broadcast_bytes(lambda: mixture.shared_held_out().tobytes()), context)
    if not len(tokens_HL):
        return False
    text = HeldOutText(tokens_HL, step, context.warn)

    def evaluate(model: Any) -> list[Measurement]:
        measurement = text.measure(model, name=_RUN_TEXT, dataset="", language="")
        if measurement is not None:
            report_loss(context.end, optimizer.base_round, measurement, is_shared=True)
        return []

    optimizer.add_evaluation(evaluate, is_recorded=True)
    return True


class CorpusLoss:
    """Measures a Shared Base's loss on each of the run's corpora and on all of them. All ranks make the same calls."""

    def __init__(
        self,
        context: TrainerContext,
        optimizer: SwarmOptimizer,
        make_text: Callable[[NDArray[np.int64], int], ScoredText],
        *,
        has_recorded_loss: bool = False,
    ) -> None:
        """Score the optimizer's current base, and have it score later ones.

        Args:
            make_text: Takes a corpus's held-out sequences [H, L+1], and how many of them this device can afford.
            has_recorded_loss: Without one, the total stands in for it in this peer's own figures.
        """
        self._context = context
        self._optimizer = optimizer
        self._make_text = make_text
        self._has_recorded_loss = has_recorded_loss
        self._has_own_text = context.provided is None
        self._known_digests: set[str] = set()
        """The corpora in force that have been read, including those that get no score."""
        self._texts: dict[str, tuple[str, ScoredText]] = {}
        """The name and the sample of each scored corpus, by its digest."""
        self.follow_changes()

    def follow_changes(self) -> None:
        """Forget removed corpora, and score new ones at once, before the model has learnt much of them."""
        encoded = self._context.ranks.broadcast_bytes(lambda: msgspec.msgpack.encode(self._read_changes()))
        changes = msgspec.msgpack.decode(encoded, type=_Changes)
        for digest in changes.removed_digests:
            self._known_digests.remove(digest)
            self._texts.pop(digest, None)

        self._known_digests.update(sample.digest for sample in changes.added)
        scored_before = len(self._texts)
        for sample in changes.added:
            self._add(sample)
        if len(self._texts) > scored_before:
            self._optimizer.add_evaluation(self._evaluate)

    def _read_changes(self) -> _Changes:
        scratch = self._context.scratch
        length = self._context.charter.training.sequence_length
        if self._has_own_text:
            named = mailbox.NamedCorpora(digests=frozenset(mailbox.read_shares(scratch)))
        else:
            named = mailbox.read_named_corpora(scratch)
        offered = [shard for folder in mailbox.read_mixture(scratch) for shard in mailbox.read_offer(folder).scored]

        added: list[_Sample] = []
        for shard in offered:
            if shard.digest not in self._known_digests and named.include([shard.digest]):
                with suppress(DataError):  # The node has just deleted the shard, and will offer another.
                    tokens_HL = held_out_by_position([shard_path(Path(shard.path))], length)
                    added.append(_Sample(shard.corpus, shard.digest, tokens_HL.tobytes()))
        return _Changes(added, [digest for digest in self._known_digests if not named.include([digest])])

    def _add(self, sample: _Sample) -> None:
        context = self._context
        name = REPLAY_PREFIX + sample.corpus if self._has_own_text else sample.corpus
        tokens_HL = _sequences_in(sample.tokens, context)
        if len(self._texts) >= MAX_SAMPLES:
            context.warn(f"no held-out loss for {name}, because a peer scores at most {MAX_SAMPLES} corpora")
        elif len(tokens_HL):
            self._texts[sample.digest] = (name, self._make_text(tokens_HL, _affordable_sequences(context)))
        elif self._has_own_text or len(self._known_digests) > 1:  # The other scores would seem to cover this corpus.
            needed = what_is_held_out(context.charter.training.sequence_length)
            context.warn(f"no held-out loss for {name}, because too little is held out: {needed}")

    def _evaluate(self, model: Any) -> list[Measurement]:
        measurements: list[Measurement] = []
        # The total's sample must not depend on the order in which the corpora have arrived.
        for digest in sorted(self._texts):
            name, text = self._texts[digest]
            measurement = text.measure(model, name=name, dataset=name, language="")
            if measurement is not None:
                measurements.append(measurement)
        is_complete = 0 < len(measurements) == len(self._texts)  # a total without some would not be comparable
        if self._has_own_text or not is_complete:
            return measurements

        total = combine(measurements, _RUN_TEXT)
        if not self._has_recorded_loss:
            report_loss(self._context.end, self._optimizer.base_round, total, is_shared=False)
        if len(self._known_digests) == 1:
            # This keeps the sample's digest, by which the node continues the series when a second corpus arrives.
            return [replace(measurements[0], name=_RUN_TEXT, dataset="")]
        return [*measurements, total] if len(measurements) > 1 else measurements


def _sequences_in(tokens: bytes, context: TrainerContext) -> NDArray[np.int64]:
    width = context.charter.training.sequence_length + 1
    return np.frombuffer(tokens, np.int64).reshape(-1, width)


def _affordable_sequences(context: TrainerContext) -> int:
    """Return the size of a sample that suits the device. A measured speed would change it at every restart."""
    sample_flop = _CPU_SAMPLE_FLOP if context.device.kind == "cpu" else _GPU_SAMPLE_FLOP
    charter = context.charter
    sequence_flop = _FORWARD_FLOP_PER_PARAMETER * charter.model.all_parameters * charter.training.sequence_length
    return int(sample_flop / sequence_flop)
