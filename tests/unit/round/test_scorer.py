"""Tests of a peer's verdict on a candidate base, which compares losses on the same text and allows for noise."""

import math

import numpy as np
import pytest

from swarm.round.scorer import judge

TOLERANCE = 1.0


def pieces(random: np.random.Generator, rise: float, noise: float) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Losses of 16 texts, of which some are much harder than others, before and after a change."""
    before = random.uniform(1, 4, 16)
    after = before * (1 + rise) + random.normal(0, noise, 16)
    return tuple(before.tolist()), tuple(after.tolist())


def rejected(rise: float, noise: float, rounds: int = 2000) -> float:
    random = np.random.default_rng(3)
    return 1 - sum(judge(*pieces(random, rise, noise), TOLERANCE).accepts for _ in range(rounds)) / rounds


@pytest.mark.parametrize("noise", [0.01, 0.1, 0.5])
def test_a_change_within_the_tolerance_is_rejected_once_in_a_hundred_at_most(noise: float) -> None:
    assert rejected(0.0, noise) <= 0.01
    assert rejected(TOLERANCE / 100, noise) <= 0.02


def test_significant_rise_in_loss_is_rejected() -> None:
    assert rejected(0.03, 0.01) == 1
    assert rejected(0.5, 0.1) == 1


def test_single_loss_is_compared_directly_with_the_tolerance() -> None:
    assert judge(2.0, 2.01, TOLERANCE).accepts
    assert not judge(2.0, 2.03, TOLERANCE).accepts
    assert judge(2.0, 2.4, TOLERANCE).change_percent == 20


def test_infinite_loss_is_worse_than_any_finite_loss() -> None:
    losses = (1.0,) * 16
    assert not judge(losses, math.inf, TOLERANCE).accepts
    assert judge(math.inf, losses, TOLERANCE).accepts
    assert judge(math.inf, math.inf, TOLERANCE).accepts
