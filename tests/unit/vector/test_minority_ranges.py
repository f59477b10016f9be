"""Tests that the ranges of one-byte secure sums leave room for weights that only one member trains."""

import numpy as np
import pytest

from benchmarks.home.consortium.charters import planned_charter
from benchmarks.home.consortium.setup import ConsortiumSetup
from swarm.vector.masked_bytes import rounding_error
from swarm.vector.secure_codes import SecureCodes

MEMBERS = 16


@pytest.mark.xfail(reason="a range follows the last mean, so this one halves in every round", raises=AssertionError)
def test_weights_that_only_one_of_sixteen_members_trains_are_learnt() -> None:
    charter = planned_charter(ConsortiumSetup(members=MEMBERS, parameters=70 * 10**9))
    rule = charter.aggregation
    codes = SecureCodes(rule.bits, rule.block_elements, group_peers=MEMBERS)
    random = np.random.default_rng(0)
    # This is a fifth of the size that `found` expects after the warm-up.
    update_rms = 0.1 * charter.training.inner_lr * charter.training.inner_steps
    update_n = (update_rms * random.standard_normal(rule.block_elements)).astype(np.float32)

    ranges = np.float32([rule.kappa * rule.initial_rms])
    residual_n = np.zeros_like(update_n)
    for _ in range(30):
        offer_n = update_n + residual_n
        residual_n = rounding_error(codes, offer_n, ranges, random.bytes(32))
        sent_n = offer_n - residual_n
        ranges = codes.next_ranges(sent_n / MEMBERS, kappa=rule.kappa, floor_rms=rule.floor_rms)

    delivered_share = sent_n @ update_n / (update_n @ update_n)
    assert delivered_share > 0.8
