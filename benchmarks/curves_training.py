"""One training of `tapestry bench curves`: peers make inner steps, a round averages, the outer step moves the base.

Everything runs in this process, one peer after the other, with the built-in trainer's own loss and batches. The same
seed gives every variant the same initial weights and the same batches, so their differences are paired.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial

import numpy as np
import torch

from benchmarks.curves_setup import Fault, Point, Setup, Variant
from benchmarks.curves_texts import Texts
from peers.data.batches import ByteSampler
from peers.models.loss import causal_loss
from peers.models.model import build, load_vector
from peers.models.scoring import bits_per_byte
from swarm.diloco.algorithm import DiLoCo, Replica
from swarm.vector.flatten import elements, gather, named_parameters, schema
from swarm.vector.fragments import Fragments
from swarm.vector.grid import Grid, Vector
from swarm.vector.outer import NesterovRule


def replica(
    setup: Setup, index: int, base_N: Vector, batches: Callable[[int], Iterator[np.ndarray]], lr: Callable[[int], float]
) -> Replica:
    """A peer with AdamW inside. `batches` and `lr` get the round."""
    model = build(setup.model_config_json)
    model.train()
    inner = torch.optim.AdamW(model.parameters(), weight_decay=setup.inner_weight_decay, fused=True)

    def inner_step(round_number: int) -> None:
        for group in inner.param_groups:
            group["lr"] = lr(round_number)
        causal_loss(model, torch.from_numpy(next(batches(round_number)))).backward()
        inner.step()
        inner.zero_grad()

    return Replica(f"peer {index}", model, inner_step, base_N)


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


def train(
    setup: Setup, texts: Texts, variant: Variant, *, seed: int, rounds: int, on_point: Callable[[Point], None]
) -> tuple[Point, ...]:
    """The held-out curve of one run; every point is also told to `on_point` when it is known."""
    base_N = initial_base(setup, seed)
    count = variant.peers or setup.peers or len(texts.train)
    peers: list[Replica] = []
    for index in range(count):
        text = texts.train[index % len(texts.train)]
        sampler = ByteSampler([text], setup.batch_size, setup.sequence_length, seed * count + index)
        batches = lru_cache(1)(sampler.batches)  # one iterator for all steps of a round
        peers.append(replica(setup, index, base_N, batches, partial(setup.inner_lr_at, rounds=rounds)))
    random = np.random.default_rng(seed)

    class Varied(DiLoCo):
        def offer(self, number: int, replica: Replica, where_F: np.ndarray) -> Vector:
            if not variant.has_feedback:
                replica.residual_N[:] = 0
            x_F = super().offer(number, replica, where_F)
            if variant.is_nudged and number == 1 and replica is peers[0]:
                x_F = np.nextafter(x_F, np.float32(np.inf))
            return _broken(x_F, variant.fault, random) if replica is peers[-1] else x_F

    codec, result_codec = variant.codecs()
    run = Varied(
        base_N=base_N,
        replicas=peers,
        fragments=Fragments(Grid(base_N.size, setup.chunk_elements)),
        round_steps=setup.inner_steps,
        outer=NesterovRule(lr=setup.outer.lr, momentum=setup.outer.momentum),
        codec=codec,
        result_codec=result_codec,
        is_guarded=variant.is_guarded,
    )
    scorer = Scorer(setup, texts.held_out)
    points: list[Point] = [(0, scorer.bits_per_byte(base_N))]
    on_point(points[-1])
    for round_number in range(1, rounds + 1):
        away = random.permutation(count)[: round(variant.missing_share * count)]
        here = [peers[index] for index in range(count - (variant.fault == "absent")) if index not in away]
        run.round(round_number, here)
        if round_number % setup.score_every_rounds == 0 or round_number == rounds:
            points.append((round_number, scorer.bits_per_byte(base_N)))
            on_point(points[-1])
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
