"""Tests the statistics that labs write into their results."""

from tests.summary import Spread


def test_spread_gives_the_extremes_and_percentiles_of_a_distribution() -> None:
    from_100_down_to_0 = [float(value) for value in range(100, -1, -1)]

    assert Spread.of(from_100_down_to_0) == Spread(least=0.0, percent_1=1.0, middle=50.0, percent_99=99.0, most=100.0)
