"""Tests that a voter gets the very bytes of an honest owner's mean, and that error feedback still works with them."""

from collections.abc import Collection, Generator
from contextlib import contextmanager
from dataclasses import replace
from unittest.mock import patch

import msgspec
import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm.chain.roster import result_digest
from swarm.reduce.mean_limiting import rms_of
from swarm.reduce.recomputation import UnverifiableError
from swarm.vector.fallback import few_bits as plain_few_bits
from swarm.vector.fallback import kernels as plain_kernels
from tests.long import lab_after
from tests.simulated.faulty.scenario import TWO_REGIONS
from tests.unit.reduce.awkward_updates import SETUPS, awkward_updates, usual_updates
from tests.unit.reduce.verified_rounds import HandRound, HandSwarm, Setup

FEEDBACK_ROUNDS = 12


@pytest.fixture(autouse=True)
def cheap_signatures() -> Generator[None]:
    with memoised():
        yield


@contextmanager
def without_compiled_kernels() -> Generator[None]:
    with (
        patch("swarm.vector.blocks.kernels", plain_kernels),
        patch("swarm.reduce.inspector.kernels", plain_kernels),
        patch("swarm.vector.few_bit_codecs.few_bits", plain_few_bits),
    ):
        yield


def usual_round(setup: Setup, seed: int = 0, late: Collection[int] = ()) -> HandRound:
    """Return the first round of a swarm. The seed changes the order of arrival and the masks, but not the updates."""
    swarm = HandSwarm(setup, seed)
    updates = usual_updates(np.random.default_rng(0), len(swarm.peers), swarm.run.grid.elements)
    return run_virtual(swarm.reduce(list(updates), late))


@pytest.mark.parametrize("name", SETUPS)
def test_honest_means_of_awkward_updates_recompute_with_and_without_compiled_kernels(name: str) -> None:
    swarm = HandSwarm(replace(SETUPS[name], chunks=11))
    random = np.random.default_rng(0)

    for _ in range(2):
        hand_round = run_virtual(swarm.reduce(awkward_updates(random, len(swarm.peers), swarm.run.grid)))

        assert {hand_round.find_fault(mean) for mean in hand_round.means} == {""}
    with without_compiled_kernels():
        assert {hand_round.find_fault(mean) for mean in hand_round.means} == {""}


@pytest.mark.parametrize("codec", ["int8", "int4"])
def test_chunks_of_the_usual_size_recompute_without_compiled_kernels(codec: str) -> None:
    """Small chunks rarely have a value so near a tie that a fused multiply-add would round it otherwise."""
    hand_round = usual_round(Setup(codec=codec, steps=(3, 5, 7, 11), chunks=4, chunk_elements=2**18))

    with without_compiled_kernels():
        assert {hand_round.find_fault(mean) for mean in hand_round.means} == {""}


@pytest.mark.parametrize("countries", [("DE",) * 6, TWO_REGIONS], ids=["one region", "two regions"])
def test_the_order_of_arrival_changes_no_bit(countries: tuple[str, ...]) -> None:
    setup = Setup(countries, codec="float32", steps=(3, 5, 7, 11, 13, 17))  # no quantising hides a rounding error

    assert len({usual_round(setup, seed).mean_N.tobytes() for seed in range(3)}) == 1


@pytest.mark.parametrize("name", ["int8", "int2, unequal weights", "masked across two regions"])
def test_one_changed_bit_is_a_forgery_in_a_mean_but_proves_nothing_in_an_input(name: str) -> None:
    hand_round = usual_round(SETUPS[name])
    result = hand_round.results[-1]
    mean = hand_round.means[-1]
    forged = bytes(result.data[:-1]) + bytes([result.data[-1] ^ 1])
    statement = msgspec.structs.replace(mean.statement, digest=result_digest(result.contributors, forged))

    assert hand_round.recomputation.find_fault(statement, mean.inputs) == "is not the mean of the updates that it lists"
    for digest, data in mean.inputs.data.items():
        altered = {**mean.inputs.data, digest: bytes(data[:-1]) + bytes([data[-1] ^ 1])}
        with pytest.raises(UnverifiableError):
            hand_round.recomputation.find_fault(statement, replace(mean.inputs, data=altered))


def test_a_sum_cannot_be_listed_again_for_a_peer_that_is_not_in_it() -> None:
    hand_round = usual_round(Setup((*TWO_REGIONS, "JP")), late=(6,))
    roster = hand_round.roster
    mean, group_sum = next(
        (mean, signed_input)
        for mean in hand_round.means
        for signed_input in mean.inputs.verified.inputs
        if signed_input.is_sum and len(mean.inputs.verified.indices) == 6
    )
    absent = frozenset(roster.index.values()) - mean.inputs.verified.indices
    repeated_sum = replace(group_sum, indices=absent, bitmap=roster.bitmap(absent))
    verified = replace(mean.inputs.verified, inputs=(repeated_sum, *mean.inputs.verified.inputs))

    with pytest.raises(UnverifiableError):
        hand_round.recomputation.find_fault(mean.statement, replace(mean.inputs, verified=verified))


@pytest.mark.parametrize("name", ["int8", "int2, an auxiliary owner", "int4, two regions, an auxiliary owner"])
def test_a_mean_that_its_owner_has_scaled_down_to_the_limit_recomputes(name: str) -> None:
    swarm = HandSwarm(SETUPS[name])
    random = np.random.default_rng(0)

    for length in (0.1, 3.0):
        updates_PN = length * usual_updates(random, len(swarm.peers), swarm.run.grid.elements)
        hand_round = run_virtual(swarm.reduce(list(updates_PN)))

    assert any(mean.inputs.verified.scale < 1 for mean in hand_round.means)
    assert {hand_round.find_fault(mean) for mean in hand_round.means} == {""}


def test_a_regions_sum_of_values_whose_squares_underflow_is_not_refused() -> None:
    swarm = HandSwarm(Setup(TWO_REGIONS))
    updates_PN = 1e-22 * usual_updates(np.random.default_rng(0), len(swarm.peers), swarm.run.grid.elements)

    hand_round = run_virtual(swarm.reduce(list(updates_PN)))

    assert {result.contributors for result in hand_round.results} == {hand_round.roster.update_bitmap}
    assert {hand_round.find_fault(mean) for mean in hand_round.means} == {""}


def test_a_mean_needs_more_than_half_of_the_weight_and_is_empty_otherwise() -> None:
    hand_round = usual_round(Setup(), late=(0, 1))
    late_ids = {peer.identity.peer_id for peer in HandSwarm(Setup()).peers[:2]}

    for mean in hand_round.means:
        # A late owner still has its own part.
        assert len(mean.inputs.verified.indices) == (3 if mean.signed.author in late_ids else 0)
        assert not hand_round.find_fault(mean)


@pytest.mark.parametrize(
    "name",
    lab_after(
        3,
        [
            "int4, unequal weights",
            "int8, an auxiliary owner",
            "masked",
            "int8",
            "masked by region",
            "int4, two regions, an auxiliary owner",
        ],
    ),
)
def test_the_applied_means_and_the_residuals_add_up_to_the_true_means(name: str) -> None:
    swarm = HandSwarm(replace(SETUPS[name], chunks=len(SETUPS[name].countries)))
    grid = swarm.run.grid
    random = np.random.default_rng(0)
    missing_N = np.zeros(grid.elements, np.float32)

    for _ in range(FEEDBACK_ROUNDS):
        updates_PN = usual_updates(random, len(swarm.peers), grid.elements)
        hand_round = run_virtual(swarm.reduce(list(updates_PN)))
        roster = hand_round.roster
        weights = [roster.weights[roster.index[peer.identity.peer_id]] for peer in swarm.peers]
        missing_N += np.average(updates_PN, axis=0, weights=weights) - hand_round.mean_N

    carried_N = np.zeros_like(missing_N)
    for peer, weight in zip(swarm.peers, weights, strict=True):
        for chunk in range(grid.chunks):
            peer.residual.add_to(chunk, carried_N[grid.bounds(chunk)], weight / sum(weights))
            if peer.auxiliary_residual is not None:
                peer.auxiliary_residual.add_error(chunk, carried_N[grid.bounds(chunk)])

    # Only the rounding of the residuals themselves is lost. Without feedback, the error would grow with every round.
    assert rms_of(missing_N - carried_N) < 0.2 * rms_of(carried_N)
