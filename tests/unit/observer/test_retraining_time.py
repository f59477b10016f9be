"""Tests the estimate of how long a run takes to repeat the rounds that a rollback undoes."""

import pytest
from msgspec.structs import replace

from swarm.observer.rollback import estimate_retraining_s
from tests.legacy_charters import legacy_charter


@pytest.mark.parametrize(
    ("round_s", "min_round_tokens", "age_s", "expected_s"),
    [
        pytest.param(0, 0, 300, 300, id="untimed"),
        pytest.param(10, 0, 300, 100, id="timed, after a pause"),
        pytest.param(10, 1000, 300, 300, id="extended"),
        pytest.param(10, 1000, 86_400, 100, id="extendable, after a rest"),
        pytest.param(10, 1000, 5, 100, id="extendable, from a recently copied checkpoint"),
    ],
)
def test_time_for_ten_rounds(round_s: float, min_round_tokens: int, age_s: float, expected_s: float) -> None:
    training = replace(legacy_charter(3).training, round_seconds=round_s, min_round_tokens=min_round_tokens)

    assert estimate_retraining_s(training, rounds=10, age_s=age_s) == expected_s
