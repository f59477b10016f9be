"""Trains small models with rounds beside inner steps, and with models that are averaged in fragments.

Every way makes the same inner steps on the same batches, with `swarm.diloco.algorithm`. Where trainers
do not wait, a result comes after two thirds of the steps until the next update. That is how long a round takes with a
billion parameters at 100 Mbit/s, beside 200 s of inner steps. Updates travel as float32, so that only the timing
differs.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from statistics import mean

import msgspec
from msgspec.structs import replace

from benchmarks.curves.setup import Setup
from benchmarks.curves.texts import Texts
from benchmarks.curves.training import Scorer, initial_base, peers_of
from benchmarks.home.charters import draft
from benchmarks.scaling.trainers import Batch
from peers.data.batches import ByteSampler
from peers.founding.pacing import BESIDE, SHORT
from swarm.chain.run import Run
from swarm.charter.manifest import Nesterov, Reduce
from swarm.diloco.algorithm import DiLoCo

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


def train(setup: Setup, texts: Texts, way: Way, *, seed: int, phases: int) -> float:
    """The Shared Base's held-out bits per byte after so many phases."""
    base_N = initial_base(setup, seed)

    def lr(round_number: int) -> float:
        return setup.inner_lr_at((round_number - 1) // way.fragments + 1, phases)  # the same for all ways

    def batches_of(index: int, text: Path) -> Callable[[int], Iterator[Batch]]:
        sampler = ByteSampler([text], setup.batch_size, setup.sequence_length, seed * len(texts.train) + index)
        batches = sampler.batches(1)  # one stream for all rounds, since the ways differ in their number
        return lambda _: batches

    charter = replace(
        draft(base_N.size),
        training=replace(setup.training, inner_steps=PHASE_STEPS, fragments=way.fragments),
        outer=way.outer,
        reduce=Reduce(codec="float32", chunk_elements=-(-base_N.size // _CHUNKS)),
    )
    peers, inner_step = peers_of(setup, seed, [batches_of(*each) for each in enumerate(texts.train)], lr)
    delay_steps = 0 if way.waits else math.ceil(_AWAY * charter.training.round_steps)
    run = DiLoCo(run=Run(charter), base_N=base_N, replicas=peers, inner_step=inner_step, delay_steps=delay_steps)
    for round_number in range(1, phases * way.fragments + 1):
        run.round(round_number, run.replicas)
    run.outer_step()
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
