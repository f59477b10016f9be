"""The *effective* number of peers in a weighted mean: how many equal peers would make it as free of noise."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.vector.weights import MAX_WEIGHT, effective_peers

WEIGHTS = st.integers(1, MAX_WEIGHT)


@given(WEIGHTS, st.integers(1, 1000))
def test_equally_weighted_peers_each_count_as_one(weight: int, peers: int) -> None:
    assert effective_peers([weight] * peers) == pytest.approx(peers)


@given(st.lists(WEIGHTS, min_size=1, max_size=30))
def test_effective_peers_is_between_one_and_all_in_any_order(weights: list[int]) -> None:
    assert 1 - 1e-9 < effective_peers(weights) < len(weights) + 1e-9
    assert effective_peers(weights) == effective_peers(sorted(weights))


def test_slow_peers_count_in_part_and_very_slow_ones_hardly() -> None:
    eight_slow_peers = [1] * 8

    assert effective_peers([10, *eight_slow_peers]) == pytest.approx(6.92, abs=0.01)
    assert effective_peers([10_000, *eight_slow_peers]) == pytest.approx(1.17, abs=0.01)


def test_mean_without_contributors_has_zero_effective_peers() -> None:
    assert effective_peers([]) == 0
