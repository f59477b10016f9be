"""Tests of a peer's verdict on a proposed model, which compares losses before and after, allowing for noise."""

import math

import numpy as np
import pytest

from swarm.round.votes.scorer import judge

TOLERANCE_PERCENT = 1.0
TEXTS = 16
TRIALS = 2000


def rejection_rate(*, relative_rise: float, noise: float) -> float:
    """Return how often a change is rejected, if some of the texts are much harder than others."""
    random = np.random.default_rng(3)
    rejections = 0
    for _ in range(TRIALS):
        before = random.uniform(1, 4, TEXTS)
        after = before * (1 + relative_rise) + random.normal(0, noise, TEXTS)
        if not judge(tuple(before.tolist()), tuple(after.tolist()), TOLERANCE_PERCENT).accepts:
            rejections += 1
    return rejections / TRIALS


@pytest.mark.parametrize("noise", [0.01, 0.1, 0.5])
def test_a_change_within_the_tolerance_is_rarely_rejected(noise: float) -> None:
    assert rejection_rate(relative_rise=0.0, noise=noise) <= 0.01
    assert rejection_rate(relative_rise=TOLERANCE_PERCENT / 100, noise=noise) <= 0.02


def test_significant_rise_in_loss_is_rejected() -> None:
    assert rejection_rate(relative_rise=0.03, noise=0.01) == 1
    assert rejection_rate(relative_rise=0.5, noise=0.1) == 1


def test_single_loss_is_compared_directly_with_the_tolerance() -> None:
    assert judge(before=2.0, after=2.01, tolerance_percent=1.0).accepts
    assert not judge(before=2.0, after=2.03, tolerance_percent=1.0).accepts
    assert judge(before=2.0, after=2.4, tolerance_percent=1.0).change_percent == 20


def test_infinite_loss_is_worse_than_any_finite_loss() -> None:
    finite = (1.0,) * TEXTS

    assert not judge(before=finite, after=math.inf, tolerance_percent=1.0).accepts
    assert judge(before=math.inf, after=finite, tolerance_percent=1.0).accepts
    assert judge(before=math.inf, after=math.inf, tolerance_percent=1.0).accepts
