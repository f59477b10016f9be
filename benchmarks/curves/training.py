"""The trainings of `tapestry bench curves`, on the machinery of `bench scaling`, and their texts.

The same seed gives every variant the same initial weights and the same batches, so their differences are paired.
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

from benchmarks.curves.setup import Pacing, Point, Setup, Variant
from benchmarks.home.charters import draft
from benchmarks.scaling.training import Batch, Trainers, replicas_of
from peers.data.batches import ByteSampler
from peers.demo.text.store import Corpus
from peers.models.model import build, load_vector
from peers.models.scoring import bits_per_byte
from swarm.chain.run import Run
from swarm.charter.manifest import Mean, Reduce
from swarm.diloco.algorithm import DiLoCo, Replica
from swarm.vector.grid import Vector

PHASE_STEPS = 24
"""Inner steps after which each part of the model is averaged."""
_AWAY = 2 / 3
"""Share of the steps between two updates that pass before a result arrives."""
_CHUNKS = 64


@dataclass(frozen=True)
class Texts:
    train: tuple[Path, ...]
    """One file per peer, in order of the languages."""
    held_out: tuple[bytes, ...]
    """One text per language."""


def write_texts(corpus: Corpus, setup: Setup, folder: Path) -> Texts:
    """Divides the corpus, in which every paragraph is one line; the peers' texts go into `folder`.

    Evenly spaced paragraphs of each language are held out, and the peer of that language trains on the others. So no
    peer sees another's text, and all are scored on all languages.
    """
    train: list[Path] = []
    held_out: list[bytes] = []
    every = setup.held_out_every_paragraphs
    for language in setup.languages:
        paragraphs = corpus.train[language].read_bytes().splitlines(keepends=True)
        held_out.append(b"".join(paragraphs[::every])[: setup.held_out_bytes])
        rest = [paragraph for number, paragraph in enumerate(paragraphs) if number % every]
        train.append(folder / f"{language}.txt")
        train[-1].write_bytes(b"".join(rest))
    return Texts(train=tuple(train), held_out=tuple(held_out))


class _Peers:
    """Equal peers with AdamW inside, and their Shared Base."""

    def __init__(self, setup: Setup, texts: Texts, seed: int, count: int) -> None:
        self._setup, self._held_out, self._scored = setup, texts.held_out, build(setup.size.config_json)
        self._trainers = Trainers(build(setup.size.config_json, seed), setup.training, count)
        self.replicas = replicas_of(self._trainers, [1.0] * count)
        self.base_N = self.replicas[0].weights()
        sizes, files = (setup.batch_size, setup.sequence_length), cycle(texts.train)
        self.samplers = [ByteSampler([next(files)], *sizes, seed * count + index) for index in range(count)]

    def of_run(self, batch: Callable[[int, int], Batch], lr: Callable[[int], float], **tables: Any) -> dict[str, Any]:
        """The arguments of `DiLoCo`, for a charter with these tables. `batch` gets peer and round, `lr` the round."""

        def inner_step(round_number: int, ending: Sequence[Replica]) -> None:
            peers = [self.replicas.index(replica) for replica in ending]
            self._trainers.step(peers, [batch(peer, round_number) for peer in peers], lr(round_number))

        run = Run(replace(draft(self.base_N.size), **tables))
        return {"run": run, "base_N": self.base_N, "replicas": self.replicas, "inner_step": inner_step}

    def bits_per_byte(self) -> float:
        """The Shared Base's held-out loss, the mean over the languages."""
        load_vector(self._scored, self.base_N)
        scores = [bits_per_byte(self._scored, text, self._setup.sequence_length, len(text)) for text in self._held_out]
        return sum(scores) / len(scores)


def train(setup: Setup, texts: Texts, variant: Variant, *, seed: int, rounds: int) -> tuple[Point, ...]:
    """The held-out curve of one run."""
    count = variant.peers or setup.peers or len(texts.train)
    peers, random = _Peers(setup, texts, seed, count), np.random.default_rng(seed)
    batches = [lru_cache(1)(sampler.batches) for sampler in peers.samplers]  # one iterator for all steps of a round

    class Varied(DiLoCo):
        def offer(self, number: int, replica: Replica, indices_F: np.ndarray) -> Vector:
            if not variant.has_feedback:
                replica.residual_N[:] = 0
            x_F = super().offer(number, replica, indices_F)
            if variant.is_nudged and number == 1 and replica is peers.replicas[0]:
                x_F = np.nextafter(x_F, np.float32(np.inf))
            match variant.fault if replica is peers.replicas[-1] else "":
                case "" | "absent":
                    return x_F
                case "loud":
                    return np.float32(100) * x_F
                case "negated":
                    return -x_F
                case "noise":
                    return random.standard_normal(x_F.size, np.float32) * np.sqrt(np.mean(np.square(x_F)))

    arguments = peers.of_run(
        lambda peer, round_number: next(batches[peer](round_number)),
        partial(setup.inner_lr_at, rounds=rounds),
        training=setup.training,
        outer=setup.outer,
        reduce=variant.reduce(setup.chunk_elements),
        aggregation=Mean(guarded=variant.is_guarded),
    )
    run, points = Varied(**arguments), [(0, peers.bits_per_byte())]
    for round_number in range(1, rounds + 1):
        away = random.permutation(count)[: round(variant.missing_share * count)]
        here = [peers.replicas[index] for index in range(count - (variant.fault == "absent")) if index not in away]
        run.round(round_number, here)
        if round_number in setup.scored_rounds(rounds):
            points.append((round_number, peers.bits_per_byte()))
    return tuple(points)


def train_paced(setup: Setup, texts: Texts, way: Pacing, *, seed: int, phases: int) -> float:
    """The held-out loss after so many phases. Every way makes the same inner steps, at the same rates."""
    peers = _Peers(setup, texts, seed, len(texts.train))
    # One stream for all rounds, since the ways differ in their number.
    batches = [sampler.batches(1) for sampler in peers.samplers]
    training = replace(setup.training, inner_steps=PHASE_STEPS, fragments=way.fragments)
    arguments = peers.of_run(
        lambda peer, _: next(batches[peer]),
        lambda round_number: setup.inner_lr_at((round_number - 1) // way.fragments + 1, phases),
        training=training,
        outer=way.outer,
        reduce=Reduce(codec="float32", chunk_elements=-(-peers.base_N.size // _CHUNKS)),
    )
    run = DiLoCo(**arguments, delay_steps=0 if way.waits else math.ceil(_AWAY * training.round_steps))
    for round_number in range(1, phases * way.fragments + 1):
        run.round(round_number, run.replicas)
    run.outer_step()
    return peers.bits_per_byte()
