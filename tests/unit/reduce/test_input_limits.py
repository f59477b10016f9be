"""Tests the limits on the lengths and factors of a mean's inputs, which an owner keeps and a voter checks."""

import random
from collections.abc import Sequence

import pytest

from swarm.chain.lengths import MAX_TIMES_RECENT
from swarm.net import wire
from swarm.reduce.exact_mean import SignedInput
from swarm.reduce.input_limits import InputLimits
from tests.unit.reduce.verified_rounds import Setup, make_run
from tests.unit.round.hand_reduction import roster_with_weights

RUN = make_run(Setup())
BUSY_MEAN_RMS = 0.5
MAX_MEAN_RMS = MAX_TIMES_RECENT * BUSY_MEAN_RMS


def make_input(*indices: int, factor: float = 1.0) -> SignedInput:
    """Return the part of one peer, or the sum of several."""
    bitmap = b"\xff" if len(indices) > 1 else b""
    return SignedInput(wire.Sealed("", b"", b""), frozenset(indices), bitmap, b"", b"", factor)


def make_parts(factors: Sequence[float]) -> list[SignedInput]:
    return [make_input(index, factor=factor) for index, factor in enumerate(factors)]


@pytest.mark.parametrize(
    ("lengths_rms", "factors", "fault"),
    [
        ((1, 1, 1, 2), (1, 1, 1, 1), ""),
        ((1, 1, 1, 2.1), (1, 1, 1, 1), "counts an update of length 2.1, where the others allow 2"),
        ((1, 1, 1, 8), (1, 1, 1, 0.25), ""),
        ((1, 1, 1, 1), (1, 1, 1, 0.9), "scales an update down further than the guards would"),
        ((1, 1, 1, 1), (0, 0, 0, 1), "scales an update down further than the guards would"),
        ((1, 1, 1, float("nan")), (1, 1, 1, 1), "counts an update of length nan"),
        # In an idle chunk, one peer may train as much as all do in a busy one.
        ((0, 0, 0, 2), (1, 1, 1, 1), ""),
        ((0, 0, 0, 3), (1, 1, 1, 1), "counts an update of length 3, where the others allow 2"),
    ],
)
def test_limits_on_four_equal_parts(lengths_rms: tuple[float, ...], factors: tuple[float, ...], fault: str) -> None:
    limits = InputLimits(RUN, roster_with_weights((1, 1, 1, 1)))

    found = limits.find_fault(make_parts(factors), lengths_rms, MAX_MEAN_RMS)

    assert found.startswith(fault) if fault else not found


def test_a_larger_weight_permits_no_longer_update() -> None:
    limits = InputLimits(RUN, roster_with_weights((1, 1, 1, 16)))

    assert limits.find_fault(make_parts((1, 1, 1, 1)), (1, 1, 1, 2.1), MAX_MEAN_RMS)


def test_an_owners_part_among_sums_is_not_its_own_median() -> None:
    limits = InputLimits(RUN, roster_with_weights((1, 1, 1, 1)))
    inputs = [make_input(0, 1, 2), make_input(3)]

    assert not limits.find_fault(inputs, (0.6, 1), MAX_MEAN_RMS)
    assert limits.find_fault(inputs, (0.6, 5), MAX_MEAN_RMS)


def test_an_owner_cannot_scale_the_sums_of_other_regions_down_to_nothing() -> None:
    limits = InputLimits(RUN, roster_with_weights((1, 1, 1, 1, 1, 1)))
    inputs = [make_input(0, 1, 2, factor=0.0), make_input(3, 4, factor=0.0), make_input(5)]
    lengths_rms = (0.6, 0.8, 1)

    clipped = limits.clip(inputs, lengths_rms, MAX_MEAN_RMS)

    assert limits.find_fault(inputs, lengths_rms, MAX_MEAN_RMS).startswith("scales an update down further")
    assert [signed_input.factor for signed_input in clipped] == pytest.approx([1, 0.75, 1])
    assert not limits.find_fault(clipped, lengths_rms, MAX_MEAN_RMS)


def test_what_an_owner_has_clipped_passes_a_voter_that_measures_a_little_differently() -> None:
    draw = random.Random(0)
    clipped_means = 0
    for _ in range(400):
        peers = draw.randint(2, 9)
        limits = InputLimits(RUN, roster_with_weights([draw.choice((1, 2, 30)) for _ in range(peers)]))
        # A chunk counts as idle below half of a busy mean, so some lengths lie exactly at that edge.
        lengths_rms = [draw.choice((0, 1e-16, BUSY_MEAN_RMS / 2, draw.lognormvariate(0, 2))) for _ in range(peers)]
        measured_rms = [rms * draw.uniform(0.9999, 1.0001) for rms in lengths_rms]

        clipped = limits.clip(make_parts([1.0] * peers), lengths_rms, MAX_MEAN_RMS)

        assert not limits.find_fault(clipped, measured_rms, MAX_MEAN_RMS), lengths_rms
        clipped_means += any(signed_input.factor < 1 for signed_input in clipped)
    assert clipped_means > 100
