"""One training of `tapestry bench curves`: peers make inner steps, a round averages, the outer step moves the base.

The machinery is that of `bench scaling`. The same seed gives every variant the same initial weights and the same
batches, so their differences are paired.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial

import numpy as np
from msgspec.structs import replace

from benchmarks.curves.setup import Fault, Point, Setup, Variant
from benchmarks.curves.texts import Texts
from benchmarks.home.charters import draft
from benchmarks.scaling.trainers import Batch, Trainers
from benchmarks.scaling.training import replicas_of
from peers.data.batches import ByteSampler
from peers.models.model import build, load_vector
from peers.models.scoring import bits_per_byte
from swarm.chain.run import Run
from swarm.charter.manifest import Mean
from swarm.diloco.algorithm import DiLoCo, Replica
from swarm.vector.flatten import elements, gather, named_parameters, schema
from swarm.vector.grid import Vector


def peers_of(
    setup: Setup, seed: int, batches: Sequence[Callable[[int], Iterator[Batch]]], lr: Callable[[int], float]
) -> tuple[list[Replica], Callable[[int, Sequence[Replica]], None]]:
    """Equal peers with AdamW inside, and their inner step. Each peer's `batches`, and `lr`, get the round."""
    trainers = Trainers(build(setup.model_config_json, seed), setup.training, len(batches))
    replicas = replicas_of(trainers, [1.0] * len(batches))

    def inner_step(round_number: int, ending: Sequence[Replica]) -> None:
        peers = [replicas.index(replica) for replica in ending]
        trainers.step(peers, [next(batches[peer](round_number)) for peer in peers], lr(round_number))

    return replicas, inner_step


class Scorer:
    """The Shared Base's held-out loss."""

    def __init__(self, setup: Setup, held_out: Sequence[bytes]) -> None:
        self._model = build(setup.model_config_json)
        self._window = setup.sequence_length
        self._held_out = held_out

    def bits_per_byte(self, base_N: Vector) -> float:
        """The mean over the languages."""
        load_vector(self._model, base_N)
        scores = [bits_per_byte(self._model, text, self._window, len(text)) for text in self._held_out]
        return sum(scores) / len(scores)


def initial_base(setup: Setup, seed: int) -> Vector:
    """Fresh weights, shape (N,)."""
    named = named_parameters(build(setup.model_config_json, seed))
    base_N = np.empty(elements(schema(named.items())), np.float32)
    gather(named, base_N)
    return base_N


def train(setup: Setup, texts: Texts, variant: Variant, *, seed: int, rounds: int) -> tuple[Point, ...]:
    """The held-out curve of one run."""
    base_N = initial_base(setup, seed)
    count = variant.peers or setup.peers or len(texts.train)
    batches: list[Callable[[int], Iterator[Batch]]] = []
    for index in range(count):
        text = texts.train[index % len(texts.train)]
        sampler = ByteSampler([text], setup.batch_size, setup.sequence_length, seed * count + index)
        batches.append(lru_cache(1)(sampler.batches))  # one iterator for all steps of a round
    peers, inner_step = peers_of(setup, seed, batches, partial(setup.inner_lr_at, rounds=rounds))
    random = np.random.default_rng(seed)

    class Varied(DiLoCo):
        def offer(self, number: int, replica: Replica, where_F: np.ndarray) -> Vector:
            if not variant.has_feedback:
                replica.residual_N[:] = 0
            x_F = super().offer(number, replica, where_F)
            if variant.is_nudged and number == 1 and replica is peers[0]:
                x_F = np.nextafter(x_F, np.float32(np.inf))
            return _broken(x_F, variant.fault, random) if replica is peers[-1] else x_F

    charter = replace(
        draft(base_N.size),
        training=setup.training,
        outer=setup.outer,
        reduce=variant.reduce(setup.chunk_elements),
        aggregation=Mean(guarded=variant.is_guarded),
    )
    run = Varied(run=Run(charter), base_N=base_N, replicas=peers, inner_step=inner_step)
    scorer = Scorer(setup, texts.held_out)
    points: list[Point] = [(0, scorer.bits_per_byte(base_N))]
    for round_number in range(1, rounds + 1):
        away = random.permutation(count)[: round(variant.missing_share * count)]
        here = [peers[index] for index in range(count - (variant.fault == "absent")) if index not in away]
        run.round(round_number, here)
        if round_number in setup.scored_rounds(rounds):
            points.append((round_number, scorer.bits_per_byte(base_N)))
    return tuple(points)


def _broken(x_N: Vector, fault: Fault, random: np.random.Generator) -> Vector:
    """The peer's update with this fault."""
    match fault:
        case "" | "absent":
            return x_N
        case "loud":
            return np.float32(100) * x_N
        case "negated":
            return -x_N
        case "noise":
            rms = np.sqrt(np.mean(np.square(x_N)))
            return random.standard_normal(x_N.size, np.float32) * rms
