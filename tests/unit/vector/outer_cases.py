"""Inputs for the *outer step*, which moves the Shared Base by a round's mean update, and its pinned results."""

from pathlib import Path

import numpy as np

from swarm.vector.digest import chunk_digest
from swarm.vector.grid import Grid, Vector
from swarm.vector.outer import AdamWRule, NesterovRule, OuterRule

PINNED_BITS_FILE = Path(__file__).parent / "fixtures" / "outer_bits.json"
ROUNDS = 5
RULES: dict[str, OuterRule] = {
    "nesterov": NesterovRule(lr=0.7, momentum=0.9),
    "plain": NesterovRule(lr=1.3, momentum=0.0),
    "adamw": AdamWRule(lr=1e-2, beta1=0.9, beta2=0.95, eps=1e-8, weight_decay=0.1),
}


def portable_values(elements: int, seed: int) -> Vector:
    """Return pseudo-random values in [-1, 1) of very different sizes, which no new version of a library can change."""
    index = np.arange(elements, dtype=np.uint64) + np.uint64(seed * 1_000_003)
    random_bits = (index * np.uint64(6364136223846793005)) >> np.uint64(20)
    value = (random_bits & np.uint64(0xFFFFFF)).astype(np.float32) * np.float32(2**-23) - np.float32(1)
    halvings = (random_bits >> np.uint64(24)).astype(np.int64) % 40
    return np.ldexp(value, -halvings).astype(np.float32)


def initial_base(elements: int) -> Vector:
    return portable_values(elements, seed=1)


def mean_update(elements: int, round_number: int) -> Vector:
    return portable_values(elements, seed=1 + round_number)


def zero_state(rule: OuterRule, elements: int) -> tuple[Vector, ...]:
    return tuple(np.zeros(elements, np.float32) for _ in range(rule.vectors))


def run_rounds(rule: OuterRule, elements: int, chunk_elements: int | None = None) -> list[Vector]:
    """Return the base and the optimizer's state vectors after `ROUNDS` steps, taken chunk by chunk from the last."""
    base = initial_base(elements)
    state = zero_state(rule, elements)
    grid = Grid(elements, chunk_elements or elements)
    for round_number in range(1, ROUNDS + 1):
        mean = mean_update(elements, round_number)
        for chunk in reversed(range(grid.chunks)):
            bounds = grid.bounds(chunk)
            rule.step(base[bounds], tuple(vector[bounds] for vector in state), mean[bounds], round_number)
    return [base, *state]


def compute_pinned_bits() -> dict[str, dict[str, list[str]]]:
    """Compute what `PINNED_BITS_FILE` holds for each rule: the bits of short vectors, and digests of long ones."""
    results = {}
    for name, rule in RULES.items():
        short_vectors = [vector.astype("<f4").tobytes() for vector in run_rounds(rule, elements=19)]
        long_vectors = [vector.astype("<f4").tobytes() for vector in run_rounds(rule, elements=70_001)]
        results[name] = {
            "bits": [vector.hex() for vector in short_vectors],
            "digests": [chunk_digest(vector).hex() for vector in long_vectors],
        }
    return results
