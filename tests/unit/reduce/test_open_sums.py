"""Tests of `OpenSums`, in which an owner adds up the parts (chunks of updates) that it receives.

Each participant's well-formed part must count once, with its weight. A closed sum also has an `error_factor`: the total
weight divided by the owner's own, by which the owner scales the mean's quantisation error for its next update.
"""

from collections.abc import Sequence

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.chain.participant import Participant
from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.reduce.open_sums import ClosedSum, OpenSums
from tests.long import example_count
from tests.unit.chain.samples import small_charter

RUN = Run(small_charter())
BALLOT = wire.Ballot(attempt=1, leader=PeerId("p0"))
CHUNK = 0


def make_open_sums(weights: Sequence[int], non_contributor: int | None = None) -> OpenSums:
    participants = tuple(
        Participant(
            PeerId(f"p{index}"), f"m{index}", "eu", contributes=index != non_contributor, dialable=True, tokens=0
        )
        for index in range(len(weights))
    )
    return OpenSums(RUN, Roster(1, BALLOT, participants, tuple(weights)))


def random_part(seed: int, chunk: int = CHUNK) -> np.ndarray:
    return np.random.default_rng(seed).standard_normal(RUN.grid.length(chunk)).astype(np.float32)


def encoded_part(seed: int, chunk: int = CHUNK) -> bytes:
    return bytes(RUN.codec.encode(random_part(seed, chunk)))


def decoded_part(seed: int, chunk: int = CHUNK) -> np.ndarray:
    return RUN.codec.decode(encoded_part(seed, chunk), RUN.grid.length(chunk))


def close_sum(open_sums: OpenSums, chunk: int = CHUNK, owner: int = 0) -> ClosedSum:
    return open_sums.take(chunk, owner, goes_up=False)


@settings(max_examples=example_count(60))
@given(
    weights=st.lists(st.integers(1, 1000), min_size=1, max_size=6),
    chunk=st.sampled_from((0, 2)),
    data=st.data(),
)
def test_the_mean_is_the_dense_weighted_mean_of_those_counted(
    weights: list[int], chunk: int, data: st.DataObject
) -> None:
    """This holds for every order in which parts arrive, wherever this peer's own part is among them."""
    arrival_order = data.draw(st.permutations(range(len(weights))))
    senders = arrival_order[: data.draw(st.integers(0, len(weights)))]
    local_sender = data.draw(st.sampled_from([None, *senders]))
    open_sums = make_open_sums(weights)
    expected_sum_n = np.zeros(RUN.grid.length(chunk))
    largest_value = 0.0

    for sender in senders:
        if sender == local_sender:
            part_n = random_part(sender, chunk)
            open_sums.add_own(chunk, sender, part_n)
        else:
            part_n = decoded_part(sender, chunk)
            assert open_sums.add(chunk, {sender}, encoded_part(sender, chunk))
        expected_sum_n += weights[sender] * part_n.astype(np.float64)
        largest_value = max(largest_value, float(np.abs(part_n).max()))

        # Further parts of the same sender must change nothing.
        assert not open_sums.add(chunk, {sender}, encoded_part(99, chunk))
        open_sums.add_own(chunk, sender, random_part(98, chunk))

    owner = senders[0] if senders else 0
    closed = close_sum(open_sums, chunk, owner)

    total_weight = sum(weights[sender] for sender in senders)
    assert closed.counted == set(senders)
    assert closed.error_factor == total_weight / weights[owner]
    assert np.abs(closed.values_n - expected_sum_n / max(total_weight, 1)).max() <= 2e-6 * largest_value + 1e-30


@settings(max_examples=example_count(40))
@given(weights=st.lists(st.integers(1, 50), min_size=4, max_size=4), own_is_counted=st.booleans())
def test_group_sum_counts_with_the_weight_of_all_its_participants(weights: list[int], own_is_counted: bool) -> None:
    open_sums = make_open_sums(weights)
    counted = {1, 2}
    assert open_sums.add(CHUNK, {1, 2}, encoded_part(1))
    expected_sum_n = (weights[1] + weights[2]) * decoded_part(1).astype(np.float64)
    if own_is_counted:
        counted.add(0)
        open_sums.add_own(CHUNK, own_index=0, x_n=random_part(0))
        expected_sum_n += weights[0] * random_part(0).astype(np.float64)

    # A participant in a received sum cannot be counted again, either alone or in another group.
    assert not open_sums.add(CHUNK, {2}, encoded_part(2))
    assert not open_sums.add(CHUNK, {2, 3}, encoded_part(2))
    closed = close_sum(open_sums, owner=1)

    total_weight = sum(weights[index] for index in counted)
    assert closed.counted == counted
    assert closed.error_factor == total_weight / weights[1]
    assert np.abs(closed.values_n - expected_sum_n / total_weight).max() < 1e-5


def test_waiting_ends_when_every_contributor_has_sent_withheld_or_been_lost() -> None:
    sends, withholds, is_lost, is_late, never_contributes = range(5)
    everyone = frozenset(range(5))
    open_sums = make_open_sums([1] * 5, non_contributor=never_contributes)
    assert open_sums.waits_for(CHUNK, scope=everyone) == {sends, withholds, is_lost, is_late}
    assert open_sums.waits_for(CHUNK, scope={withholds, never_contributes}) == {withholds}

    open_sums.add(CHUNK, {sends}, encoded_part(0))
    open_sums.settle(CHUNK, (withholds,))
    open_sums.lose(is_lost)

    assert open_sums.waits_for(CHUNK, scope=everyone) == {is_late}
    assert open_sums.waits_for(CHUNK + 1, scope=everyone) == {sends, withholds, is_late}
    assert close_sum(open_sums).counted == {sends}


def test_lost_peer_still_counts_if_its_part_arrived() -> None:
    open_sums = make_open_sums([1, 1])
    open_sums.lose(1)

    assert open_sums.add(CHUNK, {1}, encoded_part(1))
    assert close_sum(open_sums).counted == {1}


def test_non_contributor_is_never_counted() -> None:
    open_sums = make_open_sums([1, 1], non_contributor=1)

    assert not open_sums.add(CHUNK, {1}, encoded_part(1))
    assert not open_sums.add(CHUNK, {0, 1}, encoded_part(1))
    assert close_sum(open_sums).counted == frozenset()


def test_bad_bytes_are_refused_and_leave_the_sum_alone() -> None:
    open_sums = make_open_sums([1, 1, 1], non_contributor=2)
    valid = encoded_part(0)
    open_sums.add(CHUNK, {0}, valid)
    # An encoding begins with a scale, as a little-endian bfloat16.
    with_infinite_scale = b"\x80\x7f" + valid[2:]

    for sender in (0, 1, 2):
        for malformed in (valid[:-1], valid + b"\x00", b"", with_infinite_scale):
            with pytest.raises(ProtocolError):
                open_sums.add(CHUNK, {sender}, malformed)

    closed = close_sum(open_sums)
    assert closed.counted == {0}
    assert closed.error_factor == 1
    assert closed.values_n.tobytes() == decoded_part(0).tobytes()


def test_discarding_forgets_the_sum() -> None:
    open_sums = make_open_sums([1])
    open_sums.add(CHUNK, {0}, encoded_part(0))

    open_sums.discard(CHUNK)

    closed = close_sum(open_sums)
    assert closed.counted == frozenset()
    assert closed.error_factor == 0
    assert not closed.values_n.any()


@pytest.mark.parametrize("is_own_part", [False, True])
def test_reused_buffer_keeps_nothing_of_the_previous_sum(is_own_part: bool) -> None:
    open_sums = make_open_sums([1, 1])
    open_sums.add(CHUNK, {0}, encoded_part(7))
    close_sum(open_sums)
    next_chunk = CHUNK + 1

    if is_own_part:
        open_sums.add_own(next_chunk, own_index=1, x_n=random_part(1, next_chunk))
        expected_n = random_part(1, next_chunk)
    else:
        open_sums.add(next_chunk, {1}, encoded_part(1, next_chunk))
        expected_n = decoded_part(1, next_chunk)

    assert close_sum(open_sums, next_chunk, owner=1).values_n.tobytes() == expected_n.tobytes()
