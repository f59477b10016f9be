"""Tests how an automatic build plans its steps, when it stops, and how it ranks canaries."""

import math
import random
from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from peers.privacy.extraction import measure, new_canaries
from peers.tools.build.auto.report import Course
from peers.tools.build.auto.schedule import build_schedule, count_repeats, limit_steps, with_check
from peers.tools.build.auto.work import rank_canary
from peers.tools.build.settings import Canaries, Settings


@pytest.mark.parametrize(
    ("losses", "best_step", "is_over"),
    [
        ([3.0, 2.0, 2.1, 2.2], 10, False),
        ([3.0, 2.0, 2.1, 2.2, 2.3], 10, True),
        ([3.0, 3.3, 3.2, 3.1], 0, False),
        ([3.0, 2.0, math.nan], 10, True),
    ],
)
def test_training_stops_once_the_loss_keeps_rising(losses: list[float], best_step: int, is_over: bool) -> None:
    course = Course(planned_steps=100)
    for number, loss in enumerate(losses):
        course = with_check(replace(course, steps=10 * number), loss)

    assert course.best_step == best_step
    assert build_schedule(100, 1.0).is_over(course) == is_over


def test_canaries_come_before_any_step_that_can_be_kept() -> None:
    for steps in range(2, 300):
        schedule = build_schedule(steps, 1.0)
        assert schedule.warmup_steps + Canaries().count <= min(steps, schedule.check_steps)


def test_warm_optimizer_begins_at_the_peak_rate() -> None:
    assert build_schedule(40, 1.0, is_warm=True).rate_at(1) == 1.0
    assert build_schedule(40, 1.0).rate_at(1) < 1.0


@pytest.mark.parametrize(
    ("recent_steps", "build_steps", "rate_share", "repeats"),
    [(50, 40, 1.0, 50), (500, 2000, 1.0, 60), (50, 4, 3.0, 6), (50, 40, 0.25, 15), (0, 40, 1.0, 0)],
)
def test_repeated_steps_go_no_further_than_the_build_can_correct(
    recent_steps: float, build_steps: int, rate_share: float, repeats: int
) -> None:
    assert count_repeats(recent_steps, build_steps, rate_share) == repeats


@pytest.mark.parametrize(
    ("repeats", "step", "usual", "beta1"), [(50, 40, 0.9, 0.7), (50, 41, 0.9, 0.9), (0, 1, 0.9, 0.9), (50, 1, 0.5, 0.5)]
)
def test_momentum_is_lowered_only_for_the_first_steps_after_repeats(
    repeats: int, step: int, usual: float, beta1: float
) -> None:
    schedule = build_schedule(100, 1e-3, is_warm=True, repeats=repeats)

    assert schedule.beta1_at(step, usual) == beta1


def test_short_text_is_read_three_times_or_without_validation_once() -> None:
    settings = Settings(steps=100, batch_size=2)

    assert limit_steps(settings, 20, has_validation=True) == 30
    assert limit_steps(settings, 20, has_validation=False) == 10


@pytest.mark.parametrize("canary_nats", [0.0, 0.002, 0.01, 0.5])
def test_ranking_that_stops_early_gives_the_verdict_of_the_whole_one(canary_nats: float) -> None:
    (canary,) = new_canaries(1, random.Random(1))

    def score(texts: Sequence[str]) -> list[float]:
        return [canary_nats if text == canary.text else random.Random(text).random() for text in texts]

    (whole,) = measure(score, [canary], 1023, random.Random(0))

    assert (rank_canary(score, canary, 1023).exposure_bits > 9) == (whole.bits > 9)
