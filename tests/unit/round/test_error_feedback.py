"""Tests of error feedback in `settle_residual`: whatever a round did not apply of an update stays in the residual."""

import asyncio
from dataclasses import replace

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.chain.records import Decided
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.round.outcome import Offer
from swarm.round.residual import settle_residual
from swarm.vector.stored import Int8Chunks
from tests.long import example_count
from tests.unit.round.hand_reduction import (
    BALLOT,
    RUN,
    HandReduction,
    begin_reductions,
    make_decided,
    make_offer,
    random_updates,
    reduce_by_hand,
    roster_with_weights,
)

NAMES = tuple(PeerId(f"p{n}") for n in range(6))
THREE = roster_with_weights((1, 1, 1))
ALL = [[0, 1, 2]] * RUN.grid.chunks
CHUNK = 0


def own_loss(x_n: np.ndarray) -> np.ndarray:
    return x_n - RUN.codec.decode(RUN.codec.encode(x_n), x_n.size)


class Exact:
    """Takes a residual as `Int8Chunks` does, but without rounding it."""

    def __init__(self) -> None:
        self.values_N = np.zeros(RUN.grid.elements, np.float32)

    def put(self, chunk: int, values_n: np.ndarray) -> None:
        self.values_N[RUN.grid.bounds(chunk)] = values_n

    def take(self, chunk: int, other: Int8Chunks) -> None:
        self.put(chunk, other.get(chunk))


def settle_in_place(me: PeerId, given: Offer, decided: Decided, reduction: HandReduction | None) -> None:
    """Replaces the offer's vector with its residual. `settle_residual` itself must not write to the offer."""
    left = Exact()
    assert isinstance(given.x_N, np.ndarray)
    given.x_N.flags.writeable = False
    asyncio.run(settle_residual(RUN, me, given, decided, reduction, left))  # type: ignore[arg-type]
    given.x_N = left.values_N


def result_of(participants: set[int], data: bytes, chunk: int = CHUNK) -> wire.ChunkResult:
    return wire.ChunkResult(chunk, THREE.bitmap(participants), memoryview(data))


@settings(max_examples=example_count(30))
@given(
    seed=st.integers(0, 1000),
    weights=st.tuples(*[st.integers(1, 9)] * 6),
    regions=st.sampled_from([("eu",) * 6, ("eu", "asia") * 3, ("eu", "asia", "us") * 2]),
    levels=st.sampled_from([1, 2]),
    data=st.data(),
)
def test_applied_mean_plus_residuals_equals_the_sum_of_updates(
    seed: int, weights: tuple[int, ...], regions: tuple[str, ...], levels: int, data: st.DataObject
) -> None:
    """For each chunk: W x applied + sum of w x (residuals of the counted) = sum of w x (their updates).

    This holds where every peer that quantised a mean is counted in it, up to the int8 rounding of the residuals. A peer
    that was not counted carries its whole update on.
    """
    roster = roster_with_weights(weights, regions)
    participants_of = st.lists(st.integers(0, 5), min_size=1, max_size=6, unique=True)
    counted = [data.draw(participants_of) for _ in range(RUN.grid.chunks)]
    updates = random_updates(seed, 6)
    offers = [make_offer(update) for update in updates]
    decided, members, applied_N = reduce_by_hand(offers, counted, roster, levels)
    for participant, name in enumerate(NAMES):
        settle_in_place(name, offers[participant], decided, members[participant])
    plan = members[0].plan
    for chunk, participants in enumerate(counted):
        bounds = RUN.grid.bounds(chunk)
        total = sum(weights[participant] for participant in participants)
        meant = sum(
            weights[participant] * updates[participant][bounds].astype(np.float64) for participant in participants
        )
        carried = sum(
            weights[participant] * offers[participant].x_N[bounds].astype(np.float64) for participant in participants
        )
        groups = [group for group in plan.root.children or (plan.root,) if group.indices.intersection(participants)]
        makers = {plan.owner(group, chunk, set()) for group in groups} | {plan.owner(plan.root, chunk, set())}
        if makers <= set(participants):
            assert np.abs(total * applied_N[bounds] + carried - meant).max() < 3e-4 * total
        for participant in set(range(6)) - set(participants):
            assert offers[participant].x_N[bounds].tobytes() == updates[participant][bounds].tobytes()


@pytest.mark.parametrize("regions", [("eu",) * 6, ("eu", "asia") * 3])
def test_over_many_rounds_the_error_does_not_grow(regions: tuple[str, ...]) -> None:
    updates = random_updates(3, 6)
    carried = [np.zeros(RUN.grid.elements, np.float32) for _ in NAMES]
    applied_N = np.zeros(RUN.grid.elements)
    meant_N = np.zeros(RUN.grid.elements)
    gaps = []
    for number in range(1, 41):
        offers = [make_offer(update + residual) for update, residual in zip(updates, carried, strict=True)]
        roster = roster_with_weights((1,) * 6, regions, number=number)
        decided, members, mean_N = reduce_by_hand(offers, [list(range(6))] * RUN.grid.chunks, roster)
        for participant, name in enumerate(NAMES):
            settle_in_place(name, offers[participant], decided, members[participant])
        carried = [given.x_N for given in offers]
        applied_N += mean_N
        meant_N += sum(update.astype(np.float64) for update in updates) / len(NAMES)
        gaps.append(np.abs(applied_N - meant_N).max())
    assert gaps[-1] < 3 * max(gaps[:3])


# --- each way a chunk can end -----------------------------------------------------------------------------------------


def member_of(updates: list[np.ndarray]) -> tuple[HandReduction, np.ndarray]:
    """The first of three peers, and the slice of its update that the tests below are about."""
    mine = make_offer(updates[0])
    (member,) = begin_reductions(THREE, [mine])
    return member, updates[0][RUN.grid.bounds(CHUNK)]


def settled(member: HandReduction, participants: set[int], data: bytes) -> np.ndarray:
    """The residual of the chunk that `member` keeps after these bytes with these contributors were committed."""
    result = result_of(participants, data)
    others = [result_of(participants, b"", chunk) for chunk in range(1, RUN.grid.chunks)]
    decided = make_decided([result, *others], THREE)
    assert member.delivery.contribution is not None
    given = make_offer(member.delivery.contribution.x_N)
    (kept,) = begin_reductions(THREE, [given])
    kept.delivery._mean_errors, kept.delivery._mean_ids = member.delivery._mean_errors, member.delivery._mean_ids
    settle_in_place(NAMES[0], given, decided, kept)
    return given.x_N[RUN.grid.bounds(CHUNK)]


def test_counted_part_leaves_its_quantisation_error_as_residual() -> None:
    member, x_n = member_of(random_updates(1, 3))
    sent = member.delivery.encode_part(CHUNK)
    assert np.array_equal(settled(member, {0, 1}, b"made by another"), own_loss(x_n))
    assert np.array_equal(x_n - own_loss(x_n), RUN.codec.decode(sent, x_n.size))


@pytest.mark.parametrize("before", ["nothing", "part", "mean", "sum"])
def test_uncounted_update_stays_in_the_residual_in_full(before: str) -> None:
    updates = random_updates(2, 3)
    member, x_n = member_of(updates)
    if before == "part":
        member.delivery.encode_part(CHUNK)
    elif before in ("mean", "sum"):
        data = member.delivery.encode_mean(CHUNK, x_n, 2, RUN.codec)
        member.delivery.note_mean(CHUNK, b"digest" if before == "mean" else THREE.bitmap({0, 1}))
        assert data
    assert settled(member, {1, 2}, b"made by another").tobytes() == x_n.tobytes()


def test_own_committed_mean_leaves_its_error_scaled_by_the_weight() -> None:
    member, x_n = member_of(random_updates(3, 3))
    mean_n = ((x_n + random_updates(4, 1)[0][RUN.grid.bounds(CHUNK)]) / np.float32(2)).astype(np.float32)
    data = member.delivery.encode_mean(CHUNK, mean_n, 2, RUN.codec)
    decided = make_decided([result_of({0, 1}, data)], THREE)
    member.delivery.note_mean(CHUNK, decided.value.chunk_digests[0])
    lost_n = settled(member, {0, 1}, data)
    assert np.allclose(lost_n, 2 * (mean_n - RUN.codec.decode(data, x_n.size)), atol=1e-4)


def test_own_uncommitted_mean_leaves_the_error_of_the_earlier_part() -> None:
    """The peer's part was counted by an owner that it believed dead, so its own result went unused."""
    member, x_n = member_of(random_updates(5, 3))
    member.delivery.encode_part(CHUNK)
    data = member.delivery.encode_mean(CHUNK, (x_n / 2).astype(np.float32), 2, RUN.codec)
    member.delivery.note_mean(CHUNK, b"digest of " + data[:8])
    assert np.array_equal(settled(member, {0, 1}, b"the first owner's"), own_loss(x_n))


def test_own_group_sum_leaves_its_error_whichever_result_included_it() -> None:
    member, x_n = member_of(random_updates(6, 3))
    mean_n = ((x_n + random_updates(7, 1)[0][RUN.grid.bounds(CHUNK)]) / np.float32(2)).astype(np.float32)
    data = member.delivery.encode_mean(CHUNK, mean_n, 2, RUN.codec)
    member.delivery.note_mean(CHUNK, THREE.bitmap({0, 1}))
    lost_n = settled(member, {0, 1}, b"made by the root's owner")
    assert np.allclose(lost_n, 2 * (mean_n - RUN.codec.decode(data, x_n.size)), atol=1e-4)


def test_own_group_sum_and_own_result_leave_both_errors() -> None:
    """The owner above failed and this peer, next in order, made the result of its own sum."""
    member, x_n = member_of(random_updates(8, 3))
    sum_n = ((x_n + random_updates(9, 1)[0][RUN.grid.bounds(CHUNK)]) / np.float32(2)).astype(np.float32)
    passed = member.delivery.encode_mean(CHUNK, sum_n, 2, RUN.codec)
    member.delivery.note_mean(CHUNK, THREE.bitmap({0, 1}))
    decoded_n = RUN.codec.decode(passed, x_n.size)
    mean_n = ((2 * decoded_n + random_updates(10, 1)[0][RUN.grid.bounds(CHUNK)]) / np.float32(3)).astype(np.float32)
    data = member.delivery.encode_mean(CHUNK, mean_n, 3, RUN.codec)
    result = result_of({0, 1, 2}, data)
    member.delivery.note_mean(CHUNK, make_decided([result], THREE).value.chunk_digests[0])
    expected_n = 2 * (sum_n - decoded_n) + 3 * (mean_n - RUN.codec.decode(data, x_n.size))
    assert np.allclose(settled(member, {0, 1, 2}, data), expected_n, atol=2e-4)


def test_a_part_after_a_mean_counts_as_a_part() -> None:
    """The peer made a mean, lost its place as owner, and sent its part to the owner after it."""
    member, x_n = member_of(random_updates(11, 3))
    member.delivery.encode_mean(CHUNK, (x_n / 2).astype(np.float32), 2, RUN.codec)
    member.delivery.note_mean(CHUNK, b"digest")
    member.delivery.encode_part(CHUNK)
    assert np.array_equal(settled(member, {0, 1}, b"another's"), own_loss(x_n))


def test_discarded_attempt_is_settled_by_encoding_the_update_again() -> None:
    """The peer was counted in an attempt whose reduction it has discarded: it encodes the same update again."""
    updates = random_updates(12, 3)
    given = [make_offer(update) for update in updates]
    decided, members, _ = reduce_by_hand(given, ALL, THREE)
    later = begin_reductions(roster_with_weights((1, 1, 1), attempt=2), given)[0]
    for reduction in (None, later):
        mine = make_offer(updates[0])
        settle_in_place(NAMES[0], mine, decided, reduction)
        for chunk in range(RUN.grid.chunks):
            bounds = RUN.grid.bounds(chunk)
            assert np.array_equal(mine.x_N[bounds], own_loss(updates[0][bounds]))
    assert members


def test_a_peer_that_was_not_in_the_roster_carries_everything() -> None:
    updates = random_updates(1, 3)
    decided, _, _ = reduce_by_hand([make_offer(update) for update in updates], ALL, THREE)
    mine = make_offer(updates[0])
    settle_in_place(PeerId("elsewhere"), mine, decided, None)
    assert mine.x_N.tobytes() == updates[0].tobytes()


def test_an_update_that_was_not_offered_in_the_committed_attempt_stays_whole() -> None:
    """The peer joined without an update, or with another one. The bitmap counts that join, not this update."""
    updates = random_updates(2, 3)
    decided, _, _ = reduce_by_hand([make_offer(update) for update in updates], ALL, THREE)
    mine = make_offer(updates[0], wire.Ballot(2, NAMES[0]))
    settle_in_place(NAMES[0], mine, decided, None)
    assert mine.x_N.tobytes() == updates[0].tobytes()


@pytest.mark.parametrize("levels", [1, 2])
def test_an_attempt_leaves_the_update_alone(levels: int) -> None:
    """Every attempt encodes the same values: only settling may write to a peer's update."""
    updates = random_updates(5, 3)
    offers = [make_offer(update, BALLOT) for update in updates]
    reduce_by_hand(offers, ALL, roster_with_weights((1, 2, 3), ("eu", "eu", "asia")), levels)
    assert [given.x_N.tobytes() for given in offers] == [update.tobytes() for update in updates]


def test_an_update_that_diverged_is_dropped_and_does_not_spoil_the_rounds_after_it() -> None:
    size = RUN.grid.elements
    offers = [make_offer(np.full(size, 0.5, np.float32)) for _ in range(3)]
    decided, _, _ = reduce_by_hand(offers, [[0, 1]] * RUN.grid.chunks, THREE)
    for bad in (np.nan, np.inf, 2.0**101, 1000 * RUN.charter.reduce.max_rms):
        x_N = np.full(size, 0.5, np.float32)
        x_N[7] = bad
        mine = make_offer(x_N)
        settle_in_place(NAMES[2], mine, decided, None)
        assert not mine.x_N.any()


def test_rejected_chunks_are_dropped_and_uncounted_chunks_are_kept() -> None:
    roster = roster_with_weights([1, 1])
    given = random_updates(4, 2)
    offers = [make_offer(x_N) for x_N in given]
    counted = [[0, 1], [1], [0, 1]]
    decided, members, _ = reduce_by_hand(offers, counted, roster)
    rejected = replace(decided, value=msgspec.structs.replace(decided.value, is_rejected=True))
    settle_in_place(roster.peers[0], offers[0], rejected, members[0])
    for chunk, participants in enumerate(counted):
        left_n = offers[0].x_N[RUN.grid.bounds(chunk)]
        kept_n = given[0][RUN.grid.bounds(chunk)]
        assert np.array_equal(left_n, np.zeros_like(left_n) if 0 in participants else kept_n)
