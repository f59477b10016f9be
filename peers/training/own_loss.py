"""Follows the Shared Base's loss on the held-out part of the text that the built-in trainer trains on.

A peer with its own text gets one series of scores for each data set. On the run's text, there is a single series. All
peers then score the same *shared* sample after every round, because the run's alarms need those scores.

Only the first rank reads text, and all ranks score. Shapes: H sequences of L tokens each, plus the token to predict.
"""

import math
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from statistics import fmean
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
from peers.training.held_out import HeldOutText, digest_of_sample
from peers.training.step import InnerStep
from swarm.diloco.evaluation import Measurement
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.errors import NetworkError
from swarm.node.training.messages import HeldOut
from swarm.telemetry.scores import MAX_SERIES

_RUN_TEXT = "the run's text"
_MAX_DATASETS = MAX_SERIES // 2 - 1
"""The other series are left for the total, evaluation data and exams."""
_MAX_NAMED = 5
"""The most data sets that a warning lists."""


class OwnLoss:
    """Measures a Shared Base's loss on each held-out sample, and reports the mean over all of them too."""

    def __init__(self, context: TrainerContext, step: InnerStep, packed: PackedText) -> None:
        self._end = context.end
        samples, self._is_shared = _broadcast_samples(context, packed)
        self.tokens_HL: NDArray[np.int64] = np.concatenate([sample.tokens_HL for sample in samples])
        """The sequences of all samples."""

        self._has_several_datasets = len({file.dataset for file in context.data.trained}) > 1

        too_small = [sample for sample in samples if sample.dataset and not len(sample.tokens_HL)]
        usable = [sample for sample in samples if len(sample.tokens_HL)]
        if too_small:
            needed = what_is_held_out(context.charter.training.sequence_length)
            context.warn(f"no held-out loss for {_list_names(too_small)}, because too little is held out: {needed}")
        if len(usable) > _MAX_DATASETS:
            omitted = _list_names(usable[_MAX_DATASETS:])
            context.warn(f"no held-out loss for {omitted}, because a peer scores at most {_MAX_DATASETS} data sets")
        self._texts = [(sample, HeldOutText(sample.tokens_HL, step, context.warn)) for sample in usable[:_MAX_DATASETS]]

    def follow(self, optimizer: SwarmOptimizer) -> None:
        """Score the optimizer's current base, and have it score later ones."""
        if self._texts:
            every = 1 if self._is_shared else None
            optimizer.add_evaluation(lambda model: self._evaluate(model, optimizer.base_round), every)

    def _evaluate(self, model: Any, round_number: int) -> list[Measurement]:
        measurements = list(self._measure(model))
        if len(measurements) < len(self._texts):  # a mean without some of them would not be comparable
            return measurements

        total = _combine(measurements)
        mean = fmean(total.values, total.weights) if all(map(math.isfinite, total.values)) else None
        with suppress(NetworkError):  # the node may have sent `Stop` and ended
            self._end.send(HeldOut(round_number, mean, is_shared=self._is_shared))
        return [total, *measurements] if self._has_several_datasets else measurements

    def _measure(self, model: Any) -> Iterator[Measurement]:
        for sample, text in self._texts:
            name = sample.dataset or _RUN_TEXT
            measurement = text.measure(model, name=name, dataset=sample.dataset, language=sample.language)
            if measurement is not None:
                yield measurement


def _combine(measurements: list[Measurement]) -> Measurement:
    """Return one measurement of the sequences of all samples."""
    digests = " ".join(measurement.sample for measurement in measurements)
    return Measurement(
        name="all your text",
        kind="loss",
        values=[loss for measurement in measurements for loss in measurement.values],
        weights=[count for measurement in measurements for count in measurement.weights],
        sample=digest_of_sample(digests.encode()),
    )


def _list_names(samples: list[HeldOutSample]) -> str:
    names = ", ".join(sample.dataset for sample in samples[:_MAX_NAMED])
    unnamed = len(samples) - _MAX_NAMED
    return f"{names} and {unnamed} more" if unnamed > 0 else names


def _read_samples(context: TrainerContext, packed: PackedText) -> tuple[list[HeldOutSample], bool]:
    """Return the held-out samples, and whether they are the one that the whole run shares."""
    if context.provided is None:
        return _read_own_samples(context, packed), False
    shared_HL = context.provided.shared_held_out()
    is_shared = len(shared_HL) > 0
    tokens_HL = shared_HL if is_shared else context.provided.held_out()
    return [HeldOutSample("", "", tokens_HL)], is_shared


def _read_own_samples(context: TrainerContext, packed: PackedText) -> list[HeldOutSample]:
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


def _broadcast_samples(context: TrainerContext, packed: PackedText) -> tuple[list[HeldOutSample], bool]:
    """Return the first rank's result of `_read_samples` on all ranks."""

    def encode() -> bytes:
        samples, is_shared = _read_samples(context, packed)
        rows = [(sample.dataset, sample.language, sample.tokens_HL.tobytes()) for sample in samples]
        return msgspec.msgpack.encode((rows, is_shared))

    encoded = context.ranks.broadcast_bytes(encode)
    rows, is_shared = msgspec.msgpack.decode(encoded, type=tuple[list[tuple[str, str, bytearray]], bool])
    width = context.charter.training.sequence_length + 1
    samples = [
        HeldOutSample(dataset, language, np.frombuffer(tokens, np.int64).reshape(-1, width))
        for dataset, language, tokens in rows
    ]
    return samples, is_shared
