"""Follows the Shared Base's loss on the held-out part of a peer's own text, with one series for each data set.

Only the first rank reads text, and all ranks score. Shapes: H sequences of L tokens each, plus the token to predict.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from peers.data.shards.held_out import what_is_held_out
from peers.data.shards.sample import HeldOutSample, held_out_samples
from peers.data.shards.sampler import held_out_by_position
from peers.data.shards.text import shard_path
from peers.models.packing import PackedText
from peers.training.context import TrainerContext
from peers.training.held_out import MAX_SAMPLES, HeldOutText, combine, report_loss
from peers.training.step import InnerStep
from swarm.diloco.evaluation import Measurement
from swarm.diloco.optimizer import SwarmOptimizer

_MAX_NAMED = 5
"""The most data sets that a warning lists."""


class OwnLoss:
    """Measures a Shared Base's loss on each held-out sample, and reports the mean over all of them too."""

    def __init__(self, context: TrainerContext, step: InnerStep, packed: PackedText) -> None:
        self._end = context.end
        samples = _broadcast_samples(context, packed)
        self.tokens_HL: NDArray[np.int64] = np.concatenate([sample.tokens_HL for sample in samples])
        """The sequences of all samples."""

        self._has_several_datasets = len({file.dataset for file in context.data.trained}) > 1

        too_small = [sample for sample in samples if not len(sample.tokens_HL)]
        usable = [sample for sample in samples if len(sample.tokens_HL)]
        if too_small:
            needed = what_is_held_out(context.charter.training.sequence_length)
            context.warn(f"no held-out loss for {_list_names(too_small)}, because too little is held out: {needed}")
        if len(usable) > MAX_SAMPLES:
            omitted = _list_names(usable[MAX_SAMPLES:])
            context.warn(f"no held-out loss for {omitted}, because a peer scores at most {MAX_SAMPLES} data sets")
        self._texts = [(sample, HeldOutText(sample.tokens_HL, step, context.warn)) for sample in usable[:MAX_SAMPLES]]

    def follow(self, optimizer: SwarmOptimizer) -> None:
        """Score the optimizer's current base, and have it score later ones."""
        if self._texts:
            optimizer.add_evaluation(lambda model: self._evaluate(model, optimizer.base_round))

    def _evaluate(self, model: Any, round_number: int) -> list[Measurement]:
        measurements = list(self._measure(model))
        if len(measurements) < len(self._texts):  # a mean without some of them would not be comparable
            return measurements

        total = combine(measurements, "all your text")
        report_loss(self._end, round_number, total, is_shared=False)
        return [total, *measurements] if self._has_several_datasets else measurements

    def _measure(self, model: Any) -> Iterator[Measurement]:
        for sample, text in self._texts:
            measurement = text.measure(model, name=sample.dataset, dataset=sample.dataset, language=sample.language)
            if measurement is not None:
                yield measurement


def _list_names(samples: list[HeldOutSample]) -> str:
    names = ", ".join(sample.dataset for sample in samples[:_MAX_NAMED])
    unnamed = len(samples) - _MAX_NAMED
    return f"{names} and {unnamed} more" if unnamed > 0 else names


def _read_samples(context: TrainerContext, packed: PackedText) -> list[HeldOutSample]:
    length = context.charter.training.sequence_length
    if context.packed is None:  # the trainer has made its own copy
        return held_out_samples(packed.folder, length)

    # The user has packed this corpus, and its policy may since have renamed data sets or left shards out.
    shards: dict[str, list[Path]] = {}
    for file in context.data.trained:
        shards.setdefault(file.dataset, []).append(shard_path(Path(file.name)))
    languages = {dataset.name: dataset.language for dataset in context.data.rules.datasets}
    return [
        HeldOutSample(name, languages.get(name, ""), held_out_by_position(paths, length))
        for name, paths in shards.items()
    ]


def _broadcast_samples(context: TrainerContext, packed: PackedText) -> list[HeldOutSample]:
    """Return the first rank's result of `_read_samples` on all ranks."""

    def encode() -> bytes:
        samples = _read_samples(context, packed)
        rows = [(sample.dataset, sample.language, sample.tokens_HL.tobytes()) for sample in samples]
        return msgspec.msgpack.encode(rows)

    encoded = context.ranks.broadcast_bytes(encode)
    rows = msgspec.msgpack.decode(encoded, type=list[tuple[str, str, bytearray]])
    width = context.charter.training.sequence_length + 1
    return [
        HeldOutSample(dataset, language, np.frombuffer(tokens, np.int64).reshape(-1, width))
        for dataset, language, tokens in rows
    ]
