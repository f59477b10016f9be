"""Runs the trainings of `tapestry bench curves`, and prepares their texts.

All peers of a training are simulated in one process, with the trainers of `tapestry bench scaling`. The same seed gives
every variant the same initial weights and the same batches, so their losses can be compared in pairs.

A `Variant` changes how updates are encoded or which peers are faulty, and a `Pacing` whether trainers wait for rounds
(see `setup.py`). N is the number of elements in the model, and F that in one fragment.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import cycle
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace

from benchmarks.curves.setup import Fault, Pacing, Point, Setup, Variant
from benchmarks.home.charters import draft
from benchmarks.scaling.training import Batch, Trainers, wrap_as_replicas
from peers.data.batches import ByteSampler
from peers.demo.text.store import Corpus
from peers.models.model import build, load_vector
from peers.models.scoring import bits_per_byte
from swarm.chain.run import Run
from swarm.charter.manifest import Mean, Reduce
from swarm.diloco.algorithm import DiLoCo, Replica
from swarm.vector.grid import Vector

PHASE_STEPS = 24
"""The inner steps in a phase, during which each fragment of the model is averaged once."""
_DELAY_SHARE = 2 / 3
"""If trainers do not wait, the share of the steps between two updates that pass before a result arrives."""
_CHUNKS = 64
"""A pacing splits the model into this many chunks, which make up its fragments."""


@dataclass(frozen=True)
class Texts:
    """The training and held-out texts, in the order of the setup's languages."""

    train: tuple[Path, ...]
    """One file for each language."""
    held_out: tuple[bytes, ...]
    """One text for each language."""


def write_texts(corpus: Corpus, setup: Setup, folder: Path) -> Texts:
    """Split the corpus into held-out texts and training files, and write the files into `folder`.

    Each line of the corpus is a paragraph. Evenly spaced paragraphs of each language are held out, and the peer of that
    language trains on the rest. No peer sees another language, but the model is scored on all of them.
    """
    train_files: list[Path] = []
    held_out: list[bytes] = []
    stride = setup.held_out_every_paragraphs
    for language in setup.languages:
        paragraphs = corpus.train[language].read_bytes().splitlines(keepends=True)
        held_out.append(b"".join(paragraphs[::stride])[: setup.held_out_bytes])

        train_paragraphs = [paragraph for index, paragraph in enumerate(paragraphs) if index % stride != 0]
        path = folder / f"{language}.txt"
        path.write_bytes(b"".join(train_paragraphs))
        train_files.append(path)
    return Texts(train=tuple(train_files), held_out=tuple(held_out))


class _Peers:
    """A group of simulated peers of equal speed that train with AdamW, and their Shared Base."""

    def __init__(self, setup: Setup, texts: Texts, seed: int, count: int) -> None:
        self._setup = setup
        self._held_out = texts.held_out
        self._scoring_model = build(setup.size.config_json)
        self._trainers = Trainers(build(setup.size.config_json, seed), setup.training, count)
        self.replicas = wrap_as_replicas(self._trainers, [1.0] * count)
        self.base_N = self.replicas[0].weights()

        files = cycle(texts.train)
        self.samplers = [
            ByteSampler([next(files)], setup.batch_size, setup.sequence_length, seed * count + index)
            for index in range(count)
        ]

    def diloco_arguments(
        self, next_batch: Callable[[int, int], Batch], lr_at: Callable[[int], float], **tables: Any
    ) -> dict[str, Any]:
        """Return the keyword arguments with which `DiLoCo` trains these peers.

        Args:
            next_batch: Returns the next batch for a peer's index and a round.
            lr_at: Returns the inner learning rate of a round.
            tables: The tables to set in the run's charter.
        """

        def inner_step(round_number: int, replicas: Sequence[Replica]) -> None:
            indices = [self.replicas.index(replica) for replica in replicas]
            batches = [next_batch(index, round_number) for index in indices]
            self._trainers.step(indices, batches, lr_at(round_number))

        run = Run(replace(draft(self.base_N.size), **tables))
        return {"run": run, "base_N": self.base_N, "replicas": self.replicas, "inner_step": inner_step}

    def bits_per_byte(self) -> float:
        """Return the Shared Base's held-out loss, as the mean over the languages."""
        load_vector(self._scoring_model, self.base_N)
        length = self._setup.sequence_length
        scores = [bits_per_byte(self._scoring_model, text, length, len(text)) for text in self._held_out]
        return sum(scores) / len(scores)


@dataclass(kw_only=True)
class _VariantDiLoCo(DiLoCo):
    """DiLoCo in which the peers' updates are altered as a variant prescribes. The last peer is the faulty one."""

    variant: Variant
    random: np.random.Generator

    def offer(self, number: int, replica: Replica, indices_F: np.ndarray) -> Vector:
        if not self.variant.has_feedback:
            replica.residual_N[:] = 0
        update_F = super().offer(number, replica, indices_F)
        if self.variant.is_nudged and number == 1 and replica is self.replicas[0]:
            update_F = np.nextafter(update_F, np.float32(np.inf))
        if replica is self.replicas[-1]:
            return _apply_fault(self.variant.fault, update_F, self.random)
        return update_F


def train(setup: Setup, texts: Texts, variant: Variant, *, seed: int, rounds: int) -> tuple[Point, ...]:
    """Train one variant with one seed, and return its curve of held-out losses."""
    count = variant.peers or setup.peers or len(texts.train)
    peers = _Peers(setup, texts, seed, count)
    random = np.random.default_rng(seed)
    # `batches(round)` returns a new iterator. The cache makes all steps of a round draw from the same one.
    batches_by_peer = [lru_cache(1)(sampler.batches) for sampler in peers.samplers]

    arguments = peers.diloco_arguments(
        lambda peer, round_number: next(batches_by_peer[peer](round_number)),
        partial(setup.inner_lr_at, rounds=rounds),
        training=setup.training,
        outer=setup.outer,
        reduce=variant.reduce(setup.chunk_elements),
        aggregation=Mean(guarded=variant.is_guarded),
    )
    diloco = _VariantDiLoCo(**arguments, variant=variant, random=random)

    active_count = count - 1 if variant.fault == "absent" else count
    points = [(0, peers.bits_per_byte())]
    for round_number in range(1, rounds + 1):
        missing = random.permutation(count)[: round(variant.missing_share * count)]
        present = [peers.replicas[index] for index in range(active_count) if index not in missing]
        diloco.round(round_number, present)
        if round_number in setup.scored_rounds(rounds):
            points.append((round_number, peers.bits_per_byte()))
    return tuple(points)


def _apply_fault(fault: Fault, update_F: Vector, random: np.random.Generator) -> Vector:
    """Return what a peer with this fault sends instead of its update."""
    match fault:
        case "" | "absent":
            return update_F
        case "loud":
            return np.float32(100) * update_F
        case "negated":
            return -update_F
        case "noise":
            rms = np.sqrt(np.mean(np.square(update_F)))
            return random.standard_normal(update_F.size, np.float32) * rms


def train_paced(setup: Setup, texts: Texts, pacing: Pacing, *, seed: int, phases: int) -> float:
    """Train with one pacing and one seed, and return the final held-out loss.

    A phase has one round for each fragment. All pacings make the same inner steps at the same learning rates.
    """
    peers = _Peers(setup, texts, seed, len(texts.train))
    # Each peer has a single stream for all rounds, because pacings differ in their number of rounds.
    batches_by_peer = [sampler.batches(1) for sampler in peers.samplers]
    training = replace(setup.training, inner_steps=PHASE_STEPS, fragments=pacing.fragments)

    def lr_at(round_number: int) -> float:
        phase = (round_number - 1) // pacing.fragments + 1
        return setup.inner_lr_at(phase, phases)

    arguments = peers.diloco_arguments(
        lambda peer, _: next(batches_by_peer[peer]),
        lr_at,
        training=training,
        outer=pacing.outer,
        reduce=Reduce(codec="float32", chunk_elements=math.ceil(peers.base_N.size / _CHUNKS)),
    )
    delay_steps = 0 if pacing.waits else math.ceil(_DELAY_SHARE * training.round_steps)
    diloco = DiLoCo(**arguments, delay_steps=delay_steps)

    for round_number in range(1, phases * pacing.fragments + 1):
        diloco.round(round_number, diloco.replicas)
    diloco.outer_step()
    return peers.bits_per_byte()
