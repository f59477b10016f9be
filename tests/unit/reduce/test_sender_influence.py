"""No sender can change another's share of the result: its own numbers enter with its own weight."""

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.errors import ProtocolError
from swarm.reduce.open_sums import OpenSums
from tests.long import example_count
from tests.unit.round.hand_reduction import RUN, roster_with_weights

PEERS = 4
CHUNK = 0
LENGTH = RUN.grid.length(CHUNK)


def part(seed: int, scale: float = 1.0) -> np.ndarray:
    return (scale * np.random.default_rng(seed).standard_normal(LENGTH)).astype(np.float32)


def mean_of(
    weights: tuple[int, ...], honest: list[np.ndarray], rogue: list[tuple[frozenset[int], bytes]]
) -> np.ndarray:
    """Return the mean when the last participant sends every frame of `rogue`, interleaved with the honest parts."""
    open_sums = OpenSums(RUN, roster_with_weights(weights))
    for participant, x_n in enumerate(honest):
        for participants, data in rogue[participant :: len(honest)]:
            try:
                open_sums.add(CHUNK, participants, data)
            except ProtocolError:
                continue
        open_sums.add(CHUNK, {participant}, RUN.codec.encode(x_n))
    return open_sums.take(CHUNK, 0, goes_up=False).values_n.astype(np.float64)


@settings(max_examples=example_count(60))
@given(
    weights=st.tuples(*[st.integers(1, 1000)] * PEERS),
    scales=st.tuples(st.floats(0, 9), st.floats(0, 9)),
    seed=st.integers(0, 100),
)
def test_senders_part_enters_the_mean_only_with_its_own_weight(
    weights: tuple[int, ...], scales: tuple[float, float], seed: int
) -> None:
    honest = [part(seed + n) for n in range(PEERS - 1)]
    me = frozenset({PEERS - 1})
    sent = [RUN.codec.encode(part(seed + 50, scale)) for scale in scales]
    means = [mean_of(weights, honest, [(me, data)]) for data in sent]
    share = weights[-1] / sum(weights)
    moved = share * (RUN.codec.decode(sent[0], LENGTH).astype(np.float64) - RUN.codec.decode(sent[1], LENGTH))
    assert np.abs(means[0] - means[1] - moved).max() < 1e-4
    bound = share * 2 * 1.05 * RUN.charter.reduce.max_rms
    assert np.sqrt(np.mean((means[0] - means[1]) ** 2)) <= bound


@settings(max_examples=example_count(60))
@given(
    weights=st.tuples(*[st.integers(1, 1000)] * PEERS),
    junk=st.lists(st.binary(max_size=40) | st.integers(0, 5).map(lambda seed: RUN.codec.encode(part(seed)))),
    seed=st.integers(0, 100),
)
def test_further_frames_of_a_sender_do_not_change_the_mean(
    weights: tuple[int, ...], junk: list[bytes], seed: int
) -> None:
    honest = [part(seed + n) for n in range(PEERS - 1)]
    me = frozenset({PEERS - 1})
    first = (me, RUN.codec.encode(part(seed + 50)))
    alone = mean_of(weights, honest, [first])
    assert np.abs(alone - mean_of(weights, honest, [first, *((me, data) for data in junk)])).max() < 1e-6


def test_a_part_above_the_norm_bound_is_refused_and_one_within_it_is_not() -> None:
    largest = RUN.charter.reduce.max_rms
    for factor, is_refused in ((0.99, False), (1.0, False), (1.1, True), (100.0, True)):
        open_sums = OpenSums(RUN, roster_with_weights((1, 1)))
        data = RUN.codec.encode(np.full(LENGTH, factor * largest, np.float32))
        try:
            assert open_sums.add(CHUNK, {1}, data)
            assert not is_refused
        except ProtocolError as error:
            assert is_refused
            assert "norm bound" in str(error)
        assert open_sums.take(CHUNK, 0, goes_up=False).counted == (frozenset() if is_refused else {1})
