"""Makes honest updates that strain the guards, the codecs and the limits on means, and the swarms that average them.

Shape letters: P peers, n elements of a chunk, N elements of the model.
"""

import math
from collections.abc import Callable

import numpy as np

from swarm.vector.grid import Grid, Vector
from tests.simulated.faulty.scenario import TWO_REGIONS, UPDATE_COSINE, UPDATE_RMS
from tests.unit.reduce.verified_rounds import Setup

SETUPS = {
    "int8": Setup(),
    "int4, unequal weights": Setup(codec="int4", steps=(2, 8, 8, 40)),
    "int3, three members": Setup(("DE",) * 3, codec="int3", steps=(4, 8, 16)),
    "int2, unequal weights": Setup(codec="int2", steps=(1, 8, 16, 64)),
    "int8, an auxiliary owner": Setup(steps=(0, 4, 8, 16)),
    "int2, an auxiliary owner": Setup(codec="int2", steps=(0, 8, 8, 8)),
    "bfloat16": Setup(codec="bfloat16"),
    "float32": Setup(codec="float32"),
    "int8, twelve members": Setup(("DE",) * 12, steps=(1, 2, 4, 8, 16, 64) * 2),
    "int4, two regions, an auxiliary owner": Setup(("DE", *TWO_REGIONS), codec="int4", steps=(0, 4, 8, 16, 8, 8, 2)),
    "masked": Setup(is_masked=True),
    "masked in one byte": Setup(is_masked=True, group_size=16),
    "masked in two groups": Setup(TWO_REGIONS, is_masked=True, group_size=3),
    "masked across two regions": Setup(TWO_REGIONS, is_masked=True),
    "masked by region": Setup(TWO_REGIONS, is_masked=True, masks_across_regions=False),
}
_CHANGING_SHARE = 0.15
"""The share of the chunks that have another pattern than their own in a round."""

_Pattern = Callable[[np.ndarray, np.random.Generator], object]
"""Changes the usual updates of one chunk, in the shape (P, n), in place."""


def _idle_but_for_one_peer(updates_Pn: np.ndarray, random: np.random.Generator) -> None:
    is_idle_P = np.arange(len(updates_Pn)) != random.integers(len(updates_Pn))
    updates_Pn[is_idle_P] *= random.choice([0.0, 1e-4, 0.05])


def _zeros_from_some(updates_Pn: np.ndarray, random: np.random.Generator) -> None:
    updates_Pn[random.random(len(updates_Pn)) < 0.5] = 0


def _one_peer_too_long(updates_Pn: np.ndarray, random: np.random.Generator) -> None:
    updates_Pn[random.integers(len(updates_Pn))] *= random.uniform(1.5, 8.0)


def _outliers(updates_Pn: np.ndarray, random: np.random.Generator) -> None:
    updates_Pn[random.random(updates_Pn.shape) < 0.003] *= 100


def _few_rows(updates_Pn: np.ndarray, random: np.random.Generator) -> None:
    rows_PRn = updates_Pn.reshape(len(updates_Pn), 8, -1)
    rows_PRn[random.random(rows_PRn.shape[:2]) < 0.8] = 0


def _cancelling(updates_Pn: np.ndarray, _random: np.random.Generator) -> None:
    updates_Pn[1::2] = -updates_Pn[0]
    updates_Pn[2::2] = updates_Pn[0]


def _times(*factors: float) -> _Pattern:
    return lambda updates_Pn, random: np.multiply(updates_Pn, random.choice(factors), out=updates_Pn)


_PATTERNS: tuple[_Pattern, ...] = (
    _times(1.0),
    _idle_but_for_one_peer,
    _one_peer_too_long,
    _outliers,
    _times(1.0, 1.0, 1.0, 12.0),
    _zeros_from_some,
    _times(0.0, 1e-13, 1e-20, 1e-38),  # around the length that counts as zero, and where squares or values underflow
    _few_rows,
    lambda updates_Pn, _: np.copyto(updates_Pn, UPDATE_RMS * np.sign(updates_Pn)),  # as after one step of Adam
    lambda updates_Pn, random: np.multiply(updates_Pn, random.lognormal(-0.5, 1.0, updates_Pn.shape), out=updates_Pn),
)
_PASSING_PATTERNS = (*_PATTERNS, _cancelling)
"""No chunk always cancels, because the guards would then leave out half of the peers, and most means would be empty."""


def usual_updates(random: np.random.Generator, peers: int, elements: int) -> np.ndarray:
    """Return one update for each peer, in the shape (P, N): a common direction plus noise."""
    direction_N = math.sqrt(UPDATE_COSINE) * random.standard_normal(elements, np.float32)
    noise_PN = math.sqrt(1 - UPDATE_COSINE) * random.standard_normal((peers, elements), np.float32)
    return UPDATE_RMS * (direction_N + noise_PN)


def awkward_updates(random: np.random.Generator, peers: int, grid: Grid) -> list[Vector]:
    """Return one update for each peer. Most chunks keep their pattern from round to round, as a model's layers do."""
    updates_PN = usual_updates(random, peers, grid.elements)
    for chunk in range(grid.chunks):
        pattern = _PATTERNS[chunk % len(_PATTERNS)]
        if random.random() < _CHANGING_SHARE:
            pattern = _PASSING_PATTERNS[random.integers(len(_PASSING_PATTERNS))]
        updates_Pn = updates_PN[:, grid.bounds(chunk)].astype(np.float64)
        pattern(updates_Pn, random)
        updates_PN[:, grid.bounds(chunk)] = updates_Pn
    return list(updates_PN)
