"""The learning rate's schedule. `share_at` gives the share of the peak rate for a step; rounds count from 1."""

import pytest

from peers.training.learning_rate import share_at
from swarm.charter.manifest import MIN_SHARE, RateDecay, Recipe, Training

STEPS_PER_ROUND = 10
LAST_STEP = STEPS_PER_ROUND - 1
NO_WARM_UP = Training(inner_steps=STEPS_PER_ROUND)
NO_DECAY = RateDecay()


def test_charters_of_the_first_release_have_one_rate() -> None:
    for round_number in (1, 2, 10**6):
        for step in (0, 9, 50):
            assert share_at(Training(), NO_DECAY, round_number, step) == 1.0


def test_rate_warms_up_across_rounds_and_then_stays_constant() -> None:
    training = Training(inner_steps=STEPS_PER_ROUND, recipe=Recipe(warmup_steps=25))

    shares: list[float] = []
    for round_number in (1, 2, 3):
        shares += [share_at(training, NO_DECAY, round_number, step) for step in range(STEPS_PER_ROUND)]

    rising = [step / 25 for step in range(1, 26)]
    assert shares == pytest.approx(rising + [1.0] * 5)


def test_rate_decays_linearly_to_a_hundredth_and_stays_there() -> None:
    decay = RateDecay(from_round=9, rounds=2)

    assert share_at(NO_WARM_UP, decay, round_number=8, step=LAST_STEP) == 1.0
    assert share_at(NO_WARM_UP, decay, round_number=9, step=0) == 1.0
    assert share_at(NO_WARM_UP, decay, round_number=9, step=5) == pytest.approx(0.75)
    assert share_at(NO_WARM_UP, decay, round_number=10, step=0) == pytest.approx(0.5)
    assert share_at(NO_WARM_UP, decay, round_number=11, step=0) == MIN_SHARE
    assert share_at(NO_WARM_UP, decay, round_number=10**9, step=3) == MIN_SHARE


def test_extra_steps_in_a_round_use_the_rate_of_the_last_planned_step() -> None:
    """A round that is due by tokens can have any number of steps, depending on the swarm's pace."""
    decay = RateDecay(from_round=1, rounds=4)
    last_planned_share = share_at(NO_WARM_UP, decay, round_number=2, step=LAST_STEP)

    assert share_at(NO_WARM_UP, decay, round_number=2, step=5_000) == last_planned_share
    assert share_at(NO_WARM_UP, decay, round_number=3, step=0) < last_planned_share
