"""The learning rate as a function of rounds and steps."""

import pytest

from peers.training.learning_rate import share_at
from swarm.charter.manifest import MIN_SHARE, RateDecay, Recipe, Training

H = 10


PLAIN = Training(inner_steps=H)


def test_charters_of_the_first_release_have_one_rate() -> None:
    assert {share_at(Training(), RateDecay(), number, step) for number in (1, 2, 10**6) for step in (0, 9, 50)} == {1.0}


def test_rate_warms_up_across_rounds_and_then_stays_constant() -> None:
    rising = Training(inner_steps=H, recipe=Recipe(warmup_steps=25))
    shares = [share_at(rising, RateDecay(), number, step) for number in (1, 2, 3) for step in range(H)]
    assert shares == pytest.approx([min(1.0, made / 25) for made in range(1, 31)])


def test_rate_decays_linearly_to_a_hundredth_and_stays_there() -> None:
    falling = RateDecay(from_round=9, rounds=2)
    assert [share_at(PLAIN, falling, number, step) for number, step in ((8, 9), (9, 0))] == [1.0, 1.0]
    assert share_at(PLAIN, falling, 9, 5) == pytest.approx(0.75)
    assert share_at(PLAIN, falling, 10, 0) == pytest.approx(0.5)
    assert share_at(PLAIN, falling, 11, 0) == share_at(PLAIN, falling, 10**9, 3) == MIN_SHARE


def test_extra_steps_in_a_round_use_the_rate_of_the_last_planned_step() -> None:
    """A round that is due by tokens can have any number of steps, depending on the swarm's pace."""
    falling = RateDecay(from_round=1, rounds=4)
    assert share_at(PLAIN, falling, 2, 5_000) == share_at(PLAIN, falling, 2, H - 1) > share_at(PLAIN, falling, 3, 0)
