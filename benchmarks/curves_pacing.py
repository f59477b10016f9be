"""Trains small models with rounds beside inner steps, and with models that are averaged in fragments.

Every way makes the same inner steps on the same batches, with the algebra of the product's own trainer. Where trainers
do not wait, a result comes after two thirds of the steps until the next update. That is how long a round takes with a
billion parameters at 100 Mbit/s, beside 200 s of inner steps. Updates travel as float32, so that only the timing
differs.

Shape letters: P peers, F elements of a fragment.
"""

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import mean

import msgspec
import numpy as np
import torch

from benchmarks.curves_round import average
from benchmarks.curves_setup import Setup
from benchmarks.curves_texts import Texts
from benchmarks.curves_training import Scorer, initial_base
from peers.data.batches import ByteSampler
from peers.founding.pacing import BESIDE, SHORT
from peers.models.loss import causal_loss
from peers.models.model import build
from swarm.charter.manifest import Nesterov
from swarm.diloco.inner_steps import InnerSteps
from swarm.vector.codec import make_codec
from swarm.vector.flatten import named_parameters, places
from swarm.vector.fragments import Fragments
from swarm.vector.grid import Grid, Vector
from swarm.vector.outer import NesterovRule

PHASE_STEPS = 24
"""Inner steps after which each part of the model is averaged."""
_AWAY = 2 / 3
"""Share of the steps between two updates that pass before a result arrives."""
_CHUNKS = 64
_BYTES = 4.0


class Way(msgspec.Struct, frozen=True, kw_only=True):
    """One way to time rounds beside inner steps."""

    name: str
    waits: bool
    fragments: int
    outer: Nesterov


WAYS = (
    Way(name="waiting", waits=True, fragments=1, outer=SHORT),
    Way(name="waiting, lr 1.4 alone", waits=True, fragments=1, outer=BESIDE),
    Way(name="beside, whole model", waits=False, fragments=1, outer=BESIDE),
    Way(name="beside, 4 parts", waits=False, fragments=4, outer=BESIDE),
)
"""`charter new` writes the first for small models and the last for large ones."""


class Paced(msgspec.Struct, frozen=True, kw_only=True):
    """Results of one way, over all seeds."""

    name: str
    peers: int
    bytes_per_parameter: float
    """Sent by a peer in each phase."""
    bits_per_byte: float
    """Held-out, after the last round; the mean of the seeds."""
    change_percent: float
    """Difference from the better of the ways that wait; positive is worse."""
    spread_percent: float
    """Between the seeds' changes."""


class Peer:
    """One trainer with a text of its own."""

    def __init__(self, setup: Setup, text: Path, own_seed: int, base_N: Vector, fragments: Fragments) -> None:
        self._model = build(setup.model_config_json)
        self._model.train()
        self._inner = torch.optim.AdamW(self._model.parameters(), weight_decay=setup.inner_weight_decay, fused=True)
        self._batches = ByteSampler([text], setup.batch_size, setup.sequence_length, own_seed).batches(1)
        self._base_N, self._scratch_N = base_N, np.empty_like(base_N)
        self.weights = InnerSteps(places(named_parameters(self._model)), base_N, fragments)
        self.weights.begin(base_N)

    def step(self, inner_lr: float) -> None:
        for group in self._inner.param_groups:
            group["lr"] = inner_lr
        causal_loss(self._model, torch.from_numpy(next(self._batches))).backward()
        self._inner.step()
        self._inner.zero_grad()

    def update(self, fragment: int, elements: int) -> Vector:
        """The change of a fragment since its last update, [F]."""
        self.weights.take_update(fragment, self._scratch_N, goes_on=True)
        return self._scratch_N[:elements].copy()

    def follow(self, fragment: int) -> None:
        self.weights.follow(self._base_N, [fragment], self._scratch_N)


def train(setup: Setup, texts: Texts, way: Way, *, seed: int, phases: int) -> float:
    """The Shared Base's held-out bits per byte after so many phases."""
    base_N = initial_base(setup, seed)
    fragments = Fragments(Grid(base_N.size, -(-base_N.size // _CHUNKS)), way.fragments)
    momentum_N, codec = np.zeros_like(base_N), make_codec("float32", 1)
    outer = NesterovRule(lr=way.outer.lr, momentum=way.outer.momentum)
    peers = [
        Peer(setup, text, seed * len(texts.train) + index, base_N, fragments) for index, text in enumerate(texts.train)
    ]
    rounds, steps = phases * way.fragments, PHASE_STEPS // way.fragments
    on_its_way: tuple[int, Vector] | None = None

    def arrive(round_number: int, mean_F: Vector) -> None:
        fragment, count = fragments.of_round(round_number), (round_number - 1) // way.fragments + 1
        for there, here in fragments.places(fragment):
            outer.step(base_N[there], (momentum_N[there],)[: outer.vectors], mean_F[here], count)
        for peer in peers:
            peer.follow(fragment)

    for round_number in range(1, rounds + 1):
        inner_lr = setup.inner_lr_at((round_number - 1) // way.fragments + 1, phases)  # the same for all ways
        away_steps = math.ceil(_AWAY * steps)
        for step in range(1, steps + 1):
            for peer in peers:
                peer.step(inner_lr)
            if on_its_way is not None and step == away_steps:
                arrive(*on_its_way)
        fragment = fragments.of_round(round_number)
        grid = fragments.grid(fragment)
        mean_F = average(grid, codec, [peer.update(fragment, grid.elements) for peer in peers], round_number).mean_N
        on_its_way = round_number, mean_F
        if way.waits or round_number == rounds:
            arrive(*on_its_way)
            on_its_way = None
    return Scorer(setup, texts.held_out).bits_per_byte(base_N)


def compared(peers: int, found: Mapping[str, Sequence[float]]) -> list[Paced]:
    """Rows of the document, each compared with the better of the ways that wait; losses by way and seed."""
    best = min((found[way.name] for way in WAYS if way.waits), key=mean)
    return [_paced(way, peers, found[way.name], best) for way in WAYS]


def _paced(way: Way, peers: int, bits: Sequence[float], best: Sequence[float]) -> Paced:
    changes = [100 * (mine / theirs - 1) for mine, theirs in zip(bits, best, strict=True)]
    return Paced(
        name=way.name,
        peers=peers,
        bytes_per_parameter=_BYTES,
        bits_per_byte=mean(bits),
        change_percent=mean(changes),
        spread_percent=max(changes) - min(changes),
    )
