"""Tests which means of secure sums a member refuses as too long."""

import asyncio
from collections.abc import Sequence

import numpy as np
import pytest

from swarm.round.outcome import AttemptError, Offer
from swarm.round.schemes.length_bound import check_mean_length
from tests.unit.reduce.secure.rosters import grouped_run, numbered_members, roster_of, with_entry

RUN = grouped_run(4)
UPDATE_RMS = 0.01


def is_refused(times_longer: float, claims: Sequence[int], range_in_rms: float = 4.0) -> bool:
    """Return whether the peer with the first claim refuses a mean that is so many times as long as its update."""
    roster = roster_of(numbered_members(len(claims)))
    for index, tokens in enumerate(claims):
        roster = with_entry(roster, index, tokens=tokens)
    update_N = np.full(RUN.grid.elements, UPDATE_RMS, np.float32)
    mean_N = update_N * np.float32(times_longer)
    results = [RUN.result_codec.encode(mean_N[RUN.grid.bounds(chunk)]) for chunk in range(RUN.grid.chunks)]
    ranges_K = np.full(RUN.secure_codes.blocks(RUN.grid.elements), range_in_rms * UPDATE_RMS, np.float32)
    try:
        asyncio.run(check_mean_length(RUN, roster, results, Offer(update_N, claims[0]), ranges_K))
    except AttemptError as error:
        assert f"{times_longer:.1f} times as long" in str(error)
        return True
    return False


@pytest.mark.parametrize(
    ("times_longer", "claims", "expected"),
    [
        pytest.param(1.9, (8, 8, 8, 8), False, id="less than twice"),
        pytest.param(2.2, (8, 8, 8, 8), True, id="more than twice"),
        pytest.param(2.7, (1, 1, 1, 8), False, id="one member makes eight times the steps, all in one direction"),
        pytest.param(3.5, (1, 1, 1, 10**9), True, id="a false claim gains little"),
        pytest.param(50.0, (1, 8, 8, 8), False, id="a short update is no measure"),
    ],
)
def test_a_mean_may_be_twice_as_long_as_a_full_update(times_longer: float, claims: list[int], expected: bool) -> None:
    assert is_refused(times_longer, claims) == expected


def test_the_noise_of_far_too_wide_a_range_is_allowed_for() -> None:
    """Ranges shrink only with a committed mean, so refusing this one would stop the run for good."""
    assert not is_refused(4.0, (8, 8, 8, 8), range_in_rms=2000.0)
