"""Tests that under `aggregation.peers_per_member`, a member's further peers gain it nothing in a roster or its sums."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import product

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.errors import ProtocolError
from swarm.net import wire
from swarm.reduce.grouping import divide_roster
from swarm.reduce.plan import ReducePlan
from swarm.reduce.secure.dropouts import Dropouts, Report
from swarm.reduce.secure.group_codes import GroupCodes
from swarm.reduce.secure.masking_groups import form_masking_groups
from swarm.storage.tokens import limit_claims
from tests.governing import change_charter
from tests.unit.reduce.secure.rosters import counting_members, grouped_run, numbered_members, roster_of, with_entry

PLACES = 8
RUN = grouped_run(peers_per_member=PLACES)
BLOCK_ELEMENTS = 64
CHUNKS = 16

peer_counts = st.lists(st.integers(1, 20), min_size=3, max_size=20)


def roster_with(counts: Sequence[int], round_number: int = 1, run: Run = RUN) -> Roster:
    """Return a roster in which each member has so many peers with updates."""
    members = Counter(dict(zip(numbered_members(len(counts)), counts, strict=True)))
    return counting_members(run, roster_of(list(members.elements()), round_number))


def contributors_of(roster: Roster) -> frozenset[int]:
    return frozenset(roster.contributors(roster.update_bitmap))


@given(peer_counts)
def test_members_weigh_the_same_and_each_stays_in_one_group_that_fits(counts: list[int]) -> None:
    roster = roster_with(counts)
    grouping = divide_roster(RUN, roster)

    assert len(set(roster.weights_by_party(grouping.contributors).values())) == 1
    assert [len(party) for party in roster.by_party(sorted(grouping.contributors))] == [min(n, PLACES) for n in counts]
    assert sum(len(roster.by_party(leaf)) for leaf in grouping.leaves) == len(counts)
    for leaf in grouping.leaves:
        GroupCodes(RUN, roster, leaf & grouping.contributors).check_fit()


def test_member_cannot_place_peers_without_updates_in_other_groups() -> None:
    roster = roster_of([*numbered_members(30), "m0", "m0", "m0"])
    for index in (30, 31, 32):
        roster = with_entry(roster, index, contributes=False)

    grouping = divide_roster(RUN, counting_members(RUN, roster))

    assert len(grouping.leaves) == 2
    assert grouping.leaf_of(0) >= {30, 31, 32}


def test_many_peers_do_not_overfill_the_largest_group_that_single_peers_may_form() -> None:
    roster = roster_with([64, *[1] * 63])

    GroupCodes(RUN, roster, contributors_of(roster)).check_fit()


@pytest.mark.parametrize("fragments", [1, 2])
def test_every_peer_gets_equally_many_turns_at_every_fragment(fragments: int) -> None:
    run = Run(change_charter(RUN.charter, training={"fragments": fragments}))
    peers = 12
    turns = Counter[tuple[int, int]]()
    for round_number in range(1, peers * fragments + 1):
        in_turn = contributors_of(roster_with([peers, 1, 1], round_number, run)).intersection(range(peers))
        turns.update((index, run.fragments.of_round(round_number)) for index in in_turn)

    assert len(turns) == peers * fragments
    assert set(turns.values()) == {PLACES}


@given(st.lists(st.integers(1, PLACES), min_size=3, max_size=8), st.sampled_from([-9.0, -1.0, 0.3, 1.0, 9.0]))
def test_group_decodes_the_weighted_sum_of_its_clipped_updates(counts: list[int], value: float) -> None:
    roster = roster_with(counts)
    group = contributors_of(roster)
    group_codes = GroupCodes(RUN, roster, group)
    ranges_k = np.ones(1, np.float32)
    x_n = np.full(BLOCK_ELEMENTS, value, np.float32)
    random = np.random.default_rng(0)

    sum_n = np.zeros(BLOCK_ELEMENTS, np.uint8)
    expected_n = np.zeros(BLOCK_ELEMENTS)
    for index in group:
        own_ranges_k = group_codes.ranges_of_peer(index, ranges_k)
        assert own_ranges_k.item() > 0.5, "a peer's share of the steps is rounded down by less than half"
        noise_n = random.integers(2**16, size=BLOCK_ELEMENTS, dtype=np.uint16)
        error_n = np.empty_like(x_n)
        sum_n += group_codes.codes_of_peer(index).encode(x_n, own_ranges_k, noise_n, error_n)
        expected_n += roster.weights[index] * (x_n - error_n)
    decoded_n = np.empty_like(x_n)

    assert group_codes._decode(sum_n, group, ranges_k, decoded_n)
    np.testing.assert_allclose(decoded_n, expected_n, atol=1e-5 * sum(roster.weights))


@pytest.mark.parametrize("members", [3, 4, 8, 15])
def test_many_peers_of_one_member_cost_the_others_no_precision(members: int) -> None:
    def steps_of_last_member(first_members_peers: int) -> int:
        roster = roster_with([first_members_peers, *[1] * (members - 1)])
        group = contributors_of(roster)
        return GroupCodes(RUN, roster, group).codes_of_peer(max(group)).zero

    assert {steps_of_last_member(peers) for peers in range(2, 65)} == {steps_of_last_member(1)}


def test_member_counts_towards_a_sum_only_with_half_of_its_peers() -> None:
    grouping = divide_roster(RUN, roster_with([4, 1, 1]))
    group = grouping.group_of(0)

    assert grouping.may_open(group, group - {0, 1})
    assert not grouping.may_open(group, group - {0, 1, 2})


def test_member_in_two_regions_is_one_party_or_counts_where_it_has_half_of_its_peers() -> None:
    roster = roster_of("aaabcde")
    for index in (2, 5, 6):
        roster = with_entry(roster, index, region="jp")
    roster = counting_members(RUN, roster)

    assert divide_roster(RUN, roster).leaves == (set(range(7)),)
    by_region = divide_roster(grouped_run(across_regions=False, peers_per_member=PLACES), roster)
    assert by_region.leaves == ({0, 1, 3, 4}, {2, 5, 6})
    assert [by_region.may_open(leaf, leaf) for leaf in by_region.leaves] == [True, False]


def test_member_that_trains_mostly_abroad_is_named_if_no_sum_is_left() -> None:
    run = grouped_run(across_regions=False, peers_per_member=PLACES)
    roster = roster_of("abccc")
    for index in (3, 4):
        roster = with_entry(roster, index, region="jp")
    roster = counting_members(run, roster)
    plan = ReducePlan(roster, run.grid.chunks, levels=2, leaves=divide_roster(run, roster).leaves)

    with pytest.raises(ProtocolError, match="Region eu cannot count c, most of whose trainers are in other regions"):
        form_masking_groups(run, roster, plan, np.ones(1, np.float32))


@pytest.mark.parametrize(("members", "groups"), [(7, 1), (8, 2)])
def test_further_peers_divide_a_group_only_if_both_halves_can_lose_a_member(members: int, groups: int) -> None:
    assert len(divide_roster(RUN, roster_with([3] * members)).leaves) == groups


def dropouts_in(roster: Roster, attempt: int) -> Dropouts:
    """Return the view of the leader, which is the first peer, once it has all parts."""
    roster = replace(roster, ballot=wire.Ballot(attempt, roster.peers[0]))
    group = contributors_of(roster)
    dropouts = Dropouts(roster, ReducePlan(roster, CHUNKS, levels=1), 0, group)
    for sender, chunk in product(group, range(CHUNKS)):
        dropouts.note_part(sender, chunk)
    return dropouts


def test_several_peers_that_blame_one_member_win_no_more_often_than_one() -> None:
    roster = roster_with([1, 1, 1, 3])
    victim = frozenset({1})
    accusers = frozenset({3, 4, 5})

    def missing_in(attempt: int) -> frozenset[int]:
        coordinator = dropouts_in(roster, attempt)
        for author in range(1, 6):
            lost = victim if author in accusers else frozenset[int]()
            coordinator.note_report(author, Report(frozenset(), lost, has_all_parts=True))
        coordinator.review()
        return coordinator.decision.missing

    assert {missing_in(1), missing_in(2)} == {victim, accusers}


def test_members_take_equally_many_turns_at_coordinating() -> None:
    roster = roster_with([1, 1, 1, PLACES])

    successors = [dropouts_in(roster, attempt).coordinators[1:] for attempt in range(1, 5)]

    # The leader is first, so the others share its turn.
    assert Counter(roster.parties[first] for first, _ in successors) == {"m1": 2, "m2": 1, "m3": 1}
    assert all(roster.parties[first] != roster.parties[second] for first, second in successors)


def test_many_peers_with_tiny_claims_do_not_limit_the_tokens_of_the_others() -> None:
    claims = [*[1] * PLACES, 100, 100, 100]
    parties = roster_with([PLACES, 1, 1, 1]).parties

    assert limit_claims(RUN.charter, claims, parties) == claims


def test_many_peers_do_not_set_the_deadline_of_the_all_reduce() -> None:
    roster = roster_with([20, 1, 1, 1])
    for index in (20, 21, 22):
        roster = with_entry(roster, index, reduce_s=60.0)

    assert roster.reduce_s == 60.0


@pytest.mark.parametrize(
    ("counts", "effective_peers"), [([1, 1, 1, 1], 4.0), ([64, 1, 1, 1], 5.12), ([8, 8, 8, 8], 32.0)]
)
def test_further_peers_lengthen_the_outer_step_only_as_far_as_they_lower_the_noise(
    counts: list[int], effective_peers: float
) -> None:
    roster = roster_with(counts)

    assert roster.effective_peers([roster.update_bitmap]) == pytest.approx([effective_peers])
