"""Tests that the ranges of one-byte secure sums leave room for weights that only one member trains.

Shape letters: M members, N elements of a fragment, K blocks of it, n elements of a block.
"""

from dataclasses import replace

import numpy as np
import pytest

from benchmarks.home.consortium.charters import planned_charter
from benchmarks.home.consortium.setup import ConsortiumSetup
from swarm.chain.run import Run
from swarm.vector.grid import Vector
from swarm.vector.masked_bytes import rounding_error
from swarm.vector.secure_codes import SecureCodes

MEMBERS = 16
CHARTER = planned_charter(ConsortiumSetup(members=MEMBERS, parameters=70 * 10**9))
RULE = CHARTER.aggregation
CODES = Run(CHARTER).secure_codes
BLOCK = CODES.block_elements
UPDATE_RMS = 0.1 * CHARTER.training.inner_lr * CHARTER.training.inner_steps
"""This is a fifth of the size that `found` expects after the warm-up."""


class Group:
    """Sixteen members that round their updates with error feedback, to ranges that follow from their last mean."""

    def __init__(self, codes: SecureCodes = CODES, first_range: float = RULE.kappa * RULE.initial_rms) -> None:
        self.random = np.random.default_rng(0)
        self.ranges_K = np.float32([first_range])
        self._codes = codes
        self._residuals_Mn = np.zeros((MEMBERS, BLOCK), np.float32)

    def average(self, updates_Mn: Vector) -> Vector:
        offers_Mn = updates_Mn + self._residuals_Mn
        for offer_n, residual_n in zip(offers_Mn, self._residuals_Mn, strict=True):
            residual_n[:] = rounding_error(self._codes, offer_n, self.ranges_K, self.random.bytes(32))
        mean_n = (offers_Mn - self._residuals_Mn).mean(axis=0)
        own_ranges_K = self._codes.next_ranges(mean_n, kappa=RULE.kappa, floor_rms=RULE.floor_rms)
        self.ranges_K = self._codes.widen_ranges(own_ranges_K)
        return mean_n


def delivered_share(group: Group, update_rms: float) -> float:
    """Return the share of one member's constant update that arrives in the 30th round, while the others send zeros."""
    updates_Mn = np.zeros((MEMBERS, BLOCK), np.float32)
    update_n = updates_Mn[0]
    update_n[:] = update_rms * group.random.standard_normal(BLOCK)
    means = [group.average(updates_Mn) for _ in range(30)]
    return float(MEMBERS * means[-1] @ update_n / (update_n @ update_n))


@pytest.mark.parametrize("rate_share", [1.0, 0.01], ids=["at the peak rate", "after the decay"])
def test_weights_that_only_one_of_sixteen_members_trains_are_learnt(rate_share: float) -> None:
    assert delivered_share(Group(), rate_share * UPDATE_RMS) > 0.8


def test_without_the_floor_their_range_shrinks_until_almost_nothing_arrives() -> None:
    assert delivered_share(Group(replace(CODES, max_floor=0.0)), UPDATE_RMS) < 0.1


def test_rounding_noise_does_not_keep_the_range_wide_after_updates_have_shrunk() -> None:
    group = Group(first_range=CODES.max_floor)
    small_rms = UPDATE_RMS / 50

    for update_rms in [UPDATE_RMS] * 3 + [small_rms] * 30:
        group.average(update_rms * group.random.standard_normal((MEMBERS, BLOCK), np.float32))

    # An exact mean would be a quarter as long as an update, and lead to a range of eight times that update.
    assert group.ranges_K.item() < 12 * small_rms


def test_a_huge_mean_widens_other_blocks_only_up_to_the_limit_in_the_charter() -> None:
    ranges_K = CODES.widen_ranges(np.float32([2.0**30, 2.0**-30]))

    limit = CHARTER.training.inner_lr * RULE.floor_steps
    assert ranges_K.tolist() == [2.0**30, pytest.approx(limit, rel=2**-8)]


@pytest.mark.parametrize(("members", "factor"), [(4, 1), (8, 2), (16, 4), (64, 4)])
def test_the_floor_grows_with_the_members_up_to_a_full_group(members: int, factor: int) -> None:
    ranges_K = np.full(2, 2.0**-20, np.float32)

    assert replace(CODES, members=members).widen_ranges(ranges_K).tolist() == (factor * ranges_K).tolist()


def test_the_floor_ignores_running_statistics() -> None:
    small = 2.0**-20
    ranges_K = np.float32([64.0, 64.0, small, small / 2])

    widened_K = CODES.widen_ranges(ranges_K, statistics=BLOCK + 1)

    floor = pytest.approx(4 * np.sqrt(np.mean(ranges_K[2:] ** 2)), rel=2**-8)
    assert widened_K.tolist() == [64.0, 64.0, floor, floor]
    assert CODES.widen_ranges(ranges_K[:2], statistics=BLOCK + 1).tolist() == [64.0, 64.0]


def test_a_charter_without_the_floor_keeps_the_bits_of_its_ranges() -> None:
    codes = SecureCodes(8, 64, group_peers=MEMBERS, members=MEMBERS)
    mean_N = np.geomspace(1e-9, 1, 1000, dtype=np.float32)
    ranges_K = codes.next_ranges(mean_N, kappa=8.0, floor_rms=1e-12)

    assert codes.widen_ranges(ranges_K).tobytes() == ranges_K.tobytes()
