"""One training of `tapestry bench curves`: peers make inner steps, a round averages, the outer step moves the base.

Everything runs in this process, one peer after the other, with the built-in trainer's own loss and batches. The same
seed gives every variant the same initial weights and the same batches, so their differences are paired.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np
import torch

from benchmarks.curves_round import average
from benchmarks.curves_setup import Fault, Point, Setup, Variant
from benchmarks.curves_texts import Texts
from peers.data.batches import ByteSampler
from peers.models.loss import causal_loss
from peers.models.model import build, load_vector
from peers.models.scoring import bits_per_byte
from swarm.identity.peer_id import PeerId
from swarm.reduce.judge import Judge
from swarm.vector.flatten import elements, gather, named_parameters, schema
from swarm.vector.grid import Grid, Vector
from swarm.vector.outer import NesterovRule


class Peer:
    """A peer's trainer: a model, an inner optimiser whose moments last for the whole run, and its own text."""

    def __init__(self, setup: Setup, text: Path, own_seed: int) -> None:
        self._inner_steps = setup.inner_steps
        self._model = build(setup.model_config_json)
        self._model.train()
        self._named = named_parameters(self._model)
        self._inner = torch.optim.AdamW(self._model.parameters(), weight_decay=setup.inner_weight_decay, fused=True)
        self._sampler = ByteSampler([text], setup.batch_size, setup.sequence_length, own_seed)

    def update(self, base_N: Vector, round_number: int, inner_lr: float) -> Vector:
        """Base minus local weights after H inner steps, a new array of shape (N,)."""
        load_vector(self._model, base_N)
        for group in self._inner.param_groups:
            group["lr"] = inner_lr
        batches = self._sampler.batches(round_number)
        for _ in range(self._inner_steps):
            causal_loss(self._model, torch.from_numpy(next(batches))).backward()
            self._inner.step()
            self._inner.zero_grad()
        update_N = np.empty_like(base_N)
        gather(self._named, update_N)
        return np.subtract(base_N, update_N, out=update_N)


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
    momentum_N = np.zeros_like(base_N)
    grid = Grid(base_N.size, setup.chunk_elements)
    codec, result_codec = variant.codecs()
    outer = NesterovRule(lr=setup.outer.lr, momentum=setup.outer.momentum)
    count = variant.peers or setup.peers or len(texts.train)
    peers = [Peer(setup, texts.train[index % len(texts.train)], seed * count + index) for index in range(count)]
    judges = {PeerId(f"peer {index}"): Judge() for index in range(count)} if variant.is_guarded else None
    random = np.random.default_rng(seed)
    scorer = Scorer(setup, texts.held_out)
    residuals_PN: list[Vector] = [np.zeros_like(base_N) for _ in peers]
    points: list[Point] = [(0, scorer.bits_per_byte(base_N))]
    on_point(points[-1])

    for round_number in range(1, rounds + 1):
        inner_lr = setup.inner_lr_at(round_number, rounds)
        away = random.permutation(count)[: round(variant.missing_share * count)]
        here = [index for index in range(count - (variant.fault == "absent")) if index not in away]
        x_PN = [peers[index].update(base_N, round_number, inner_lr) for index in here]
        if variant.is_nudged and round_number == 1:
            x_PN[0] = np.nextafter(x_PN[0], np.float32(np.inf))
        if variant.has_feedback:
            for index, x_N in zip(here, x_PN, strict=True):
                x_N += residuals_PN[index]
        if here[-1] == count - 1:
            x_PN[-1] = _broken(x_PN[-1], variant.fault, random)
        of_here = None if judges is None else {name: judges[name] for name in (list(judges)[index] for index in here)}
        averaged = average(grid, codec, x_PN, round_number, of_here, result_codec)
        for index, residual_N in zip(here, averaged.residuals_PN, strict=True):
            residuals_PN[index] = residual_N
        outer.step(base_N, (momentum_N,), averaged.mean_N, round_number)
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
