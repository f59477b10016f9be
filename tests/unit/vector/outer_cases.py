"""Inputs and pinned results of the outer step."""

from pathlib import Path

import numpy as np

from swarm.vector.digest import chunk_digest
from swarm.vector.grid import Grid, Vector
from swarm.vector.outer import AdamWRule, NesterovRule, OuterRule

FIXTURE = Path(__file__).parent / "fixtures" / "outer_bits.json"
ROUNDS = 5
SHOWN = 19


def make_rules() -> dict[str, OuterRule]:
    return {
        "nesterov": NesterovRule(lr=0.7, momentum=0.9),
        "plain": NesterovRule(lr=1.3, momentum=0.0),
        "adamw": AdamWRule(lr=1e-2, beta1=0.9, beta2=0.95, eps=1e-8, weight_decay=0.1),
    }


def inputs(elements: int, seed: int) -> Vector:
    """Values in [-1, 1) of very different sizes, by integer arithmetic: no library may change them."""
    index = np.arange(elements, dtype=np.uint64) + np.uint64(seed * 1_000_003)
    mixed = (index * np.uint64(6364136223846793005)) >> np.uint64(20)
    value = (mixed & np.uint64(0xFFFFFF)).astype(np.float32) * np.float32(2**-23) - np.float32(1)
    halvings = (mixed >> np.uint64(24)).astype(np.int64) % 40
    return np.ldexp(value, -halvings).astype(np.float32)


def run(rule: OuterRule, elements: int, chunk_elements: int) -> list[Vector]:
    """Base and state after some rounds, chunk by chunk, last chunk first."""
    base = inputs(elements, 1)
    state = tuple(np.zeros(elements, np.float32) for _ in range(rule.vectors))
    grid = Grid(elements, chunk_elements)
    for round_number in range(1, ROUNDS + 1):
        mean = inputs(elements, 1 + round_number)
        for chunk in reversed(range(grid.chunks)):
            at = grid.bounds(chunk)
            rule.step(base[at], tuple(vector[at] for vector in state), mean[at], round_number)
    return [base, *state]


def fixture() -> dict[str, dict[str, list[str]]]:
    """Per rule: the first elements of base and state as little-endian hex, digests of a longer run."""
    return {
        name: {
            "bits": [vector[:SHOWN].astype("<f4").tobytes().hex() for vector in run(rule, SHOWN, SHOWN)],
            "digests": [chunk_digest(vector.astype("<f4").tobytes()).hex() for vector in run(rule, 70_001, 70_001)],
        }
        for name, rule in make_rules().items()
    }
