"""The ideal times of an all-reduce, with which `tapestry bench wan` compares the measured ones.

Each peer *owns* a share of the vector. It sends the rest to the other owners, and its share's mean to every other peer.
"""

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.wan.scenarios import best_split_s, even_s, select_scenarios


def time_with_shares_s(*, encoded_bytes: int, rates_bps: Sequence[float], shares: Sequence[float]) -> float:
    """Return how long the slowest peer needs, if peers own these shares."""
    other_peers = len(rates_bps) - 1
    times_s = []
    for share, rate_bps in zip(shares, rates_bps, strict=True):
        vectors_sent = (1 - share) + other_peers * share
        times_s.append(8 * encoded_bytes * vectors_sent / rate_bps)
    return max(times_s)


def test_ideal_time_on_equal_links_is_two_passes_minus_the_own_share() -> None:
    assert even_s(encoded_bytes=1_000_000, peers=4, rate_bps=8e6) == pytest.approx(2 * 3 / 4)


def test_the_best_split_of_100_100_60_60_leaves_the_slow_links_a_sixteenth_each() -> None:
    links = {"encoded_bytes": 1, "rates_bps": [100.0, 100.0, 60.0, 60.0]}

    best_s = best_split_s(**links)

    assert best_s == pytest.approx(time_with_shares_s(**links, shares=[7 / 16, 7 / 16, 1 / 16, 1 / 16]))
    assert time_with_shares_s(**links, shares=[1 / 4] * 4) / best_s == pytest.approx(4 / 3)


def test_a_link_far_slower_than_the_others_owns_nothing_and_sets_the_time() -> None:
    links = {"encoded_bytes": 1, "rates_bps": [100.0, 100.0, 100.0, 20.0]}

    best_s = best_split_s(**links)

    assert best_s == pytest.approx(8 / 20)
    assert best_s == pytest.approx(time_with_shares_s(**links, shares=[1 / 3, 1 / 3, 1 / 3, 0.0]))


@given(peers=st.integers(2, 16), rate_bps=st.floats(1e6, 1e9))
def test_with_equal_links_the_best_split_is_the_even_one(peers: int, rate_bps: float) -> None:
    best_s = best_split_s(encoded_bytes=1_000, rates_bps=[rate_bps] * peers)

    assert best_s == pytest.approx(even_s(encoded_bytes=1_000, peers=peers, rate_bps=rate_bps))


@given(
    rates_bps=st.lists(st.floats(1e6, 1e9), min_size=2, max_size=8),
    weights=st.lists(st.floats(0.0, 1.0), min_size=8, max_size=8),
)
def test_no_split_beats_the_best_one(rates_bps: list[float], weights: list[float]) -> None:
    weights = weights[: len(rates_bps)]
    if not any(weights):
        weights = [1.0] * len(rates_bps)
    shares = [weight / sum(weights) for weight in weights]

    best_s = best_split_s(encoded_bytes=1_000_000, rates_bps=rates_bps)

    assert time_with_shares_s(encoded_bytes=1_000_000, rates_bps=rates_bps, shares=shares) >= best_s * (1 - 1e-9)


def test_two_regions_send_the_vector_over_the_border_once() -> None:
    (scenario,) = select_scenarios(["regions"])
    border_bps = 50e6

    assert scenario.ideal_s(1_000_000) == pytest.approx(8 * 1_000_000 / border_bps)
