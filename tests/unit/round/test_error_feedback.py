"""Tests of error feedback in `settle_residual`: whatever a round did not apply of an update stays in the residual.

A peer sends each chunk of its update, a part, to that chunk's owner. The owner sends on a mean: the final result, or
its group's sum for a higher owner. Each is quantised, and whoever quantises keeps the error. An owner multiplies a
mean's error by an error factor, the mean's total weight divided by its own, so that its next update makes up for it.
"""

import asyncio
from dataclasses import replace

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.chain.records import Decided
from swarm.chain.roster import result_digest
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.plan import ReducePlan
from swarm.round.outcome import Offer
from swarm.round.schemes.residual import settle_residual
from swarm.vector.stored import Int8Chunks
from tests.long import example_count
from tests.unit.round.hand_reduction import (
    RUN,
    HandReduction,
    ReducedRound,
    begin_reductions,
    make_decided,
    make_offer,
    random_updates,
    reduce_by_hand,
    roster_with_weights,
)

PEER_IDS = tuple(PeerId(f"p{index}") for index in range(6))
ROSTER_OF_THREE = roster_with_weights((1, 1, 1))
ALL_THREE_COUNTED = [[0, 1, 2]] * RUN.grid.chunks
CHUNK = 0


def quantisation_error(x_n: np.ndarray) -> np.ndarray:
    return x_n - RUN.codec.decode(RUN.codec.encode(x_n), x_n.size)


class ExactResidual:
    """Takes a residual as `Int8Chunks` does, but without rounding it."""

    def __init__(self) -> None:
        self.values_N = np.zeros(RUN.grid.elements, np.float32)

    def put(self, chunk: int, values_n: np.ndarray) -> None:
        self.values_N[RUN.grid.bounds(chunk)] = values_n

    def take(self, chunk: int, other: Int8Chunks) -> None:
        self.put(chunk, other.get(chunk))


def residual_after(peer: PeerId, offer: Offer, decided: Decided, reduction: HandReduction | None) -> np.ndarray:
    """Return a peer's residual after a round. The offer is made read-only, because settling must not change it."""
    assert isinstance(offer.x_N, np.ndarray)
    offer.x_N.flags.writeable = False
    residual = ExactResidual()
    asyncio.run(settle_residual(RUN, peer, offer, decided, reduction, residual))  # type: ignore[arg-type]
    return residual.values_N


def all_residuals(offers: list[Offer], reduced: ReducedRound) -> list[np.ndarray]:
    return [
        residual_after(PEER_IDS[index], offer, reduced.decided, reduced.reductions[index])
        for index, offer in enumerate(offers)
    ]


def quantising_owners(plan: ReducePlan, chunk: int, counted: list[int]) -> set[int | None]:
    """Return the root's owner of a chunk, and the owners in all regions that have a counted peer."""
    owners = {plan.owner(plan.root, chunk, failed=set())}
    for region in plan.root.children:
        if region.indices.intersection(counted):
            owners.add(plan.owner(region, chunk, failed=set()))
    return owners


@settings(max_examples=example_count(30))
@given(
    seed=st.integers(0, 1000),
    weights=st.lists(st.integers(1, 9), min_size=6, max_size=6),
    regions=st.sampled_from([("eu",) * 6, ("eu", "asia") * 3, ("eu", "asia", "us") * 2]),
    levels=st.sampled_from([1, 2]),
    data=st.data(),
)
def test_applied_mean_plus_residuals_equals_the_sum_of_updates(
    seed: int, weights: list[int], regions: tuple[str, ...], levels: int, data: st.DataObject
) -> None:
    """In each chunk, the applied mean plus the counted peers' mean residual equals their mean update.

    This holds where every peer that quantised a mean is counted in it, up to the int8 rounding of the residuals. A peer
    that was not counted keeps its whole update.
    """
    some_peers = st.lists(st.integers(0, 5), min_size=1, max_size=6, unique=True)
    counted_by_chunk = [data.draw(some_peers) for _ in range(RUN.grid.chunks)]
    updates = random_updates(seed, peers=6)
    offers = [make_offer(update) for update in updates]

    reduced = reduce_by_hand(offers, counted_by_chunk, roster_with_weights(weights, regions), levels)
    residuals = all_residuals(offers, reduced)

    for chunk, counted in enumerate(counted_by_chunk):
        bounds = RUN.grid.bounds(chunk)
        if quantising_owners(reduced.reductions[0].plan, chunk, counted) <= set(counted):
            counted_weights = [weights[peer] for peer in counted]
            mean_update_n = np.average([updates[peer][bounds] for peer in counted], axis=0, weights=counted_weights)
            mean_residual_n = np.average([residuals[peer][bounds] for peer in counted], axis=0, weights=counted_weights)
            assert np.abs(reduced.mean_N[bounds] + mean_residual_n - mean_update_n).max() < 3e-4
        for peer in set(range(6)) - set(counted):
            assert residuals[peer][bounds].tobytes() == updates[peer][bounds].tobytes()


@pytest.mark.parametrize("regions", [("eu",) * 6, ("eu", "asia") * 3], ids=["one region", "two regions"])
def test_over_many_rounds_the_error_does_not_grow(regions: tuple[str, ...]) -> None:
    updates = random_updates(seed=3, peers=6)
    true_mean_N = np.mean(updates, axis=0, dtype=np.float64)
    all_counted = [list(range(6))] * RUN.grid.chunks
    residuals = [np.zeros(RUN.grid.elements, np.float32) for _ in updates]
    total_error_N = np.zeros(RUN.grid.elements)
    error_by_round = []

    for round_number in range(1, 41):
        offers = [make_offer(update + residual) for update, residual in zip(updates, residuals, strict=True)]
        reduced = reduce_by_hand(offers, all_counted, roster_with_weights((1,) * 6, regions, number=round_number))
        residuals = all_residuals(offers, reduced)
        total_error_N += reduced.mean_N - true_mean_N
        error_by_round.append(np.abs(total_error_N).max())

    assert error_by_round[-1] < 3 * max(error_by_round[:3])


# The following tests go through each way in which one chunk can end for one peer.

OTHER_OWNERS_RESULT = b"computed by another peer"


def random_part(seed: int) -> np.ndarray:
    return random_updates(seed, peers=1)[0][RUN.grid.bounds(CHUNK)]


class FirstPeer:
    """The first of three peers, whose handling of `CHUNK` a test plays step by step."""

    def __init__(self, seed: int) -> None:
        (update_N,) = random_updates(seed, peers=1)
        self.part_n = update_N[RUN.grid.bounds(CHUNK)]
        self._offer = make_offer(update_N)
        (reduction,) = begin_reductions(ROSTER_OF_THREE, [self._offer])
        self._delivery = reduction.delivery

    def send_part(self) -> bytes:
        return self._delivery.encode_part(CHUNK)

    def send_result(self, mean_n: np.ndarray, contributors: set[int]) -> bytes:
        """Encode a final result. All weights are 1, so the error factor is the number of contributors."""
        data = self._delivery.encode_mean(CHUNK, mean_n, len(contributors), RUN.codec)
        self._delivery.note_mean(CHUNK, result_digest(ROSTER_OF_THREE.bitmap(contributors), data))
        return data

    def send_group_sum(self, mean_n: np.ndarray, contributors: set[int]) -> bytes:
        data = self._delivery.encode_mean(CHUNK, mean_n, len(contributors), RUN.codec)
        self._delivery.note_mean(CHUNK, ROSTER_OF_THREE.bitmap(contributors))
        return data

    def residual_after_commit(self, result: bytes, contributors: set[int]) -> np.ndarray:
        """Return the chunk's residual after a round has committed this result."""
        bitmap = ROSTER_OF_THREE.bitmap(contributors)
        results = [wire.ChunkResult(chunk, bitmap, memoryview(b"")) for chunk in range(RUN.grid.chunks)]
        results[CHUNK] = wire.ChunkResult(CHUNK, bitmap, memoryview(result))
        decided = make_decided(results, ROSTER_OF_THREE)

        # A delivery keeps the errors of parts in int8. One that knows only the means recomputes them exactly.
        (reduction,) = begin_reductions(ROSTER_OF_THREE, [self._offer])
        reduction.delivery._mean_errors = self._delivery._mean_errors
        reduction.delivery._mean_ids = self._delivery._mean_ids
        return residual_after(PEER_IDS[0], self._offer, decided, reduction)[RUN.grid.bounds(CHUNK)]


def test_counted_part_leaves_its_quantisation_error_as_residual() -> None:
    peer = FirstPeer(seed=1)
    sent_n = RUN.codec.decode(peer.send_part(), peer.part_n.size)

    residual_n = peer.residual_after_commit(OTHER_OWNERS_RESULT, contributors={0, 1})

    assert np.array_equal(residual_n, quantisation_error(peer.part_n))
    assert np.array_equal(peer.part_n - residual_n, sent_n)


@pytest.mark.parametrize("has_sent", ["nothing", "part", "result", "group sum"])
def test_uncounted_update_stays_in_the_residual_in_full(has_sent: str) -> None:
    peer = FirstPeer(seed=2)
    if has_sent == "part":
        assert peer.send_part()
    elif has_sent == "result":
        assert peer.send_result(peer.part_n, contributors={0, 1})
    elif has_sent == "group sum":
        assert peer.send_group_sum(peer.part_n, contributors={0, 1})

    residual_n = peer.residual_after_commit(OTHER_OWNERS_RESULT, contributors={1, 2})

    assert residual_n.tobytes() == peer.part_n.tobytes()


def test_own_committed_mean_leaves_its_error_scaled_by_the_weight() -> None:
    peer = FirstPeer(seed=3)
    mean_n = (peer.part_n + random_part(seed=4)) / 2
    own_result = peer.send_result(mean_n, contributors={0, 1})

    residual_n = peer.residual_after_commit(own_result, contributors={0, 1})

    assert np.allclose(residual_n, 2 * quantisation_error(mean_n), atol=1e-4)


def test_own_uncommitted_mean_leaves_the_error_of_the_earlier_part() -> None:
    """The peer's part was counted by an owner that it believed dead, so its own result went unused."""
    peer = FirstPeer(seed=5)
    peer.send_part()
    peer.send_result(peer.part_n / 2, contributors={0, 1})

    residual_n = peer.residual_after_commit(OTHER_OWNERS_RESULT, contributors={0, 1})

    assert np.array_equal(residual_n, quantisation_error(peer.part_n))


def test_own_group_sum_leaves_its_error_whichever_result_included_it() -> None:
    peer = FirstPeer(seed=6)
    group_mean_n = (peer.part_n + random_part(seed=7)) / 2
    peer.send_group_sum(group_mean_n, contributors={0, 1})

    residual_n = peer.residual_after_commit(OTHER_OWNERS_RESULT, contributors={0, 1})

    assert np.allclose(residual_n, 2 * quantisation_error(group_mean_n), atol=1e-4)


def test_own_group_sum_and_own_result_leave_both_errors() -> None:
    """The higher owner failed, so this peer took its place, and computed the result from its own group's sum."""
    peer = FirstPeer(seed=8)
    group_mean_n = (peer.part_n + random_part(seed=9)) / 2
    group_sum = peer.send_group_sum(group_mean_n, contributors={0, 1})
    mean_n = (2 * RUN.codec.decode(group_sum, group_mean_n.size) + random_part(seed=10)) / 3
    own_result = peer.send_result(mean_n, contributors={0, 1, 2})

    residual_n = peer.residual_after_commit(own_result, contributors={0, 1, 2})

    assert np.allclose(residual_n, 2 * quantisation_error(group_mean_n) + 3 * quantisation_error(mean_n), atol=2e-4)


def test_a_part_after_a_mean_counts_as_a_part() -> None:
    """The peer made a mean, lost its place as owner, and sent its part to the owner after it."""
    peer = FirstPeer(seed=11)
    peer.send_result(peer.part_n / 2, contributors={0, 1})
    peer.send_part()

    residual_n = peer.residual_after_commit(OTHER_OWNERS_RESULT, contributors={0, 1})

    assert np.array_equal(residual_n, quantisation_error(peer.part_n))


def commit_round_of_three(updates: list[np.ndarray]) -> Decided:
    return reduce_by_hand([make_offer(update) for update in updates], ALL_THREE_COUNTED, ROSTER_OF_THREE).decided


def test_discarded_attempt_is_settled_by_encoding_the_update_again() -> None:
    """The peer was counted in the first attempt, but by now has no reduction, or that of a later attempt."""
    updates = random_updates(seed=12, peers=3)
    decided = commit_round_of_three(updates)
    (later_reduction,) = begin_reductions(roster_with_weights((1, 1, 1), attempt=2), [make_offer(updates[0])])

    for reduction in (None, later_reduction):
        residual_N = residual_after(PEER_IDS[0], make_offer(updates[0]), decided, reduction)

        for chunk in range(RUN.grid.chunks):
            bounds = RUN.grid.bounds(chunk)
            assert np.array_equal(residual_N[bounds], quantisation_error(updates[0][bounds]))


def test_a_peer_that_was_not_in_the_roster_carries_everything() -> None:
    updates = random_updates(seed=1, peers=3)
    decided = commit_round_of_three(updates)

    residual_N = residual_after(PeerId("outsider"), make_offer(updates[0]), decided, reduction=None)

    assert residual_N.tobytes() == updates[0].tobytes()


def test_an_update_that_was_not_offered_in_the_committed_attempt_stays_whole() -> None:
    """The peer joined that attempt without an update, or with another one, so the record does not count this one."""
    updates = random_updates(seed=2, peers=3)
    decided = commit_round_of_three(updates)
    later_offer = make_offer(updates[0], wire.Ballot(attempt=2, leader=PEER_IDS[0]))

    residual_N = residual_after(PEER_IDS[0], later_offer, decided, reduction=None)

    assert residual_N.tobytes() == updates[0].tobytes()


@pytest.mark.parametrize("levels", [1, 2])
def test_an_attempt_leaves_the_update_alone(levels: int) -> None:
    """Every attempt must encode the same values."""
    updates = random_updates(seed=5, peers=3)
    offers = [make_offer(update) for update in updates]

    reduce_by_hand(offers, ALL_THREE_COUNTED, roster_with_weights((1, 2, 3), ("eu", "eu", "asia")), levels)

    assert [offer.x_N.tobytes() for offer in offers] == [update.tobytes() for update in updates]


@pytest.mark.parametrize("diverged_value", [np.nan, np.inf, 2.0**101, 1000 * RUN.charter.reduce.max_rms])
def test_an_update_that_diverged_is_dropped_and_does_not_spoil_the_rounds_after_it(diverged_value: float) -> None:
    update_N = np.full(RUN.grid.elements, 0.5, np.float32)
    without_last_peer = [[0, 1]] * RUN.grid.chunks
    decided = reduce_by_hand([make_offer(update_N) for _ in range(3)], without_last_peer, ROSTER_OF_THREE).decided
    update_N[7] = diverged_value

    residual_N = residual_after(PEER_IDS[2], make_offer(update_N), decided, reduction=None)

    assert not residual_N.any()


def test_rejected_chunks_are_dropped_and_uncounted_chunks_are_kept() -> None:
    """Voters reject a round that makes the model worse, so what it counted must not return in the next round."""
    updates = random_updates(seed=4, peers=2)
    offers = [make_offer(update) for update in updates]
    reduced = reduce_by_hand(offers, counted_by_chunk=[[0, 1], [1], [0, 1]], roster=roster_with_weights([1, 1]))
    rejected = replace(reduced.decided, value=msgspec.structs.replace(reduced.decided.value, is_rejected=True))

    residual_N = residual_after(PEER_IDS[0], offers[0], rejected, reduced.reductions[0])

    first, uncounted, last = (RUN.grid.bounds(chunk) for chunk in range(3))
    assert not residual_N[first].any()
    assert not residual_N[last].any()
    assert np.array_equal(residual_N[uncounted], updates[0][uncounted])
