"""Tests that a sender can move a chunk's mean only by its own part, times its own weight, whatever it sends."""

from collections.abc import Sequence
from contextlib import suppress

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.errors import ProtocolError
from swarm.reduce.open_sums import OpenSums
from tests.long import example_count
from tests.unit.round.hand_reduction import RUN, roster_with_weights

PEERS = 4
ROGUE = PEERS - 1
CHUNK = 0
LENGTH = RUN.grid.length(CHUNK)
MAX_RMS = RUN.charter.reduce.max_rms
WEIGHTS = st.lists(st.integers(1, 1000), min_size=PEERS, max_size=PEERS)


def encoded_part(seed: int, scale: float = 1.0) -> bytes:
    return RUN.codec.encode((scale * np.random.default_rng(seed).standard_normal(LENGTH)).astype(np.float32))


def mean_with_rogue(weights: Sequence[int], rogue_messages: Sequence[bytes], seed: int) -> np.ndarray:
    """Return the mean when the last peer's messages arrive interleaved with one part from each honest peer."""
    honest_peers = PEERS - 1
    open_sums = OpenSums(RUN, roster_with_weights(weights))
    for sender in range(honest_peers):
        for data in rogue_messages[sender::honest_peers]:
            with suppress(ProtocolError):
                open_sums.add(CHUNK, {ROGUE}, data)
        open_sums.add(CHUNK, {sender}, encoded_part(seed + sender))
    return open_sums.take(CHUNK, own_index=0, goes_up=False).values_n.astype(np.float64)


@settings(max_examples=example_count(60))
@given(weights=WEIGHTS, scale=st.floats(0, 9), other_scale=st.floats(0, 9), seed=st.integers(0, 100))
def test_senders_part_enters_the_mean_only_with_its_own_weight(
    weights: list[int], scale: float, other_scale: float, seed: int
) -> None:
    part = encoded_part(seed + 50, scale)
    other_part = encoded_part(seed + 50, other_scale)

    mean_change_n = mean_with_rogue(weights, [part], seed) - mean_with_rogue(weights, [other_part], seed)

    share = weights[ROGUE] / sum(weights)
    part_change_n = RUN.codec.decode(part, LENGTH).astype(np.float64) - RUN.codec.decode(other_part, LENGTH)
    assert np.abs(mean_change_n - share * part_change_n).max() < 1e-4
    # Two valid parts differ by at most twice the charter's limit, plus 5 % for rounding.
    assert np.sqrt(np.mean(mean_change_n**2)) <= share * 2 * 1.05 * MAX_RMS


@settings(max_examples=example_count(60))
@given(
    weights=WEIGHTS,
    further_messages=st.lists(st.binary(max_size=40) | st.integers(0, 5).map(encoded_part)),
    seed=st.integers(0, 100),
)
def test_further_messages_of_a_sender_do_not_change_the_mean(
    weights: list[int], further_messages: list[bytes], seed: int
) -> None:
    first_part = encoded_part(seed + 50)

    mean_n = mean_with_rogue(weights, [first_part, *further_messages], seed)

    assert np.abs(mean_n - mean_with_rogue(weights, [first_part], seed)).max() < 1e-6


@pytest.mark.parametrize("factor", [0.99, 1.0])
def test_a_part_within_the_norm_bound_is_counted(factor: float) -> None:
    open_sums = OpenSums(RUN, roster_with_weights((1, 1)))
    data = RUN.codec.encode(np.full(LENGTH, factor * MAX_RMS, np.float32))

    assert open_sums.add(CHUNK, {1}, data)
    assert open_sums.take(CHUNK, own_index=0, goes_up=False).counted == {1}


@pytest.mark.parametrize("factor", [1.1, 100.0])
def test_a_part_above_the_norm_bound_is_refused(factor: float) -> None:
    open_sums = OpenSums(RUN, roster_with_weights((1, 1)))
    data = RUN.codec.encode(np.full(LENGTH, factor * MAX_RMS, np.float32))

    with pytest.raises(ProtocolError, match="norm bound"):
        open_sums.add(CHUNK, {1}, data)

    assert not open_sums.take(CHUNK, own_index=0, goes_up=False).counted
