"""Tests how a roster is divided into masking groups, and that a group's weighted sum fits into one byte."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.charter.rules import OPEN_MEMBER
from swarm.reduce.grouping import count_members, divide_roster
from swarm.reduce.secure.group_codes import GroupCodes
from tests.unit.reduce.secure.rosters import grouped_run, numbered_members, roster_of, with_entry

RUN = grouped_run()


@pytest.mark.parametrize(("members", "sizes"), [(3, [3]), (16, [16]), (17, [9, 8]), (30, [15, 15]), (64, [16] * 4)])
def test_members_form_the_fewest_groups_of_up_to_sixteen(members: int, sizes: list[int]) -> None:
    grouping = divide_roster(RUN, roster_of(numbered_members(members)))

    assert [len(leaf) for leaf in grouping.leaves] == sizes


def test_groups_are_formed_anew_in_each_round() -> None:
    rosters = [roster_of(numbered_members(30), round_number) for round_number in (1, 2)]

    assert set(divide_roster(RUN, rosters[0]).leaves) != set(divide_roster(RUN, rosters[1]).leaves)


@given(st.lists(st.tuples(st.integers(0, 8), st.booleans(), st.booleans()), min_size=1, max_size=60))
def test_a_roster_is_divided_only_into_groups_that_can_sum(peers: list[tuple[int, bool, bool]]) -> None:
    roster = roster_of([f"m{member}" for member, _, _ in peers])
    for index, (_, contributes, dialable) in enumerate(peers):
        roster = with_entry(roster, index, contributes=contributes, dialable=dialable)

    grouping = divide_roster(grouped_run(4), roster)

    assert sorted(index for leaf in grouping.leaves for index in leaf) == list(range(len(peers)))
    if len(grouping.leaves) > 1:
        for leaf in grouping.leaves:
            assert count_members(roster, leaf & grouping.contributors) >= 3
            assert any(roster.participants[index].dialable for index in leaf)


def test_groups_stay_within_regions_unless_the_charter_masks_across_them() -> None:
    roster = roster_of(numbered_members(6))
    for index in (3, 4, 5):
        roster = with_entry(roster, index, region="jp")

    assert divide_roster(grouped_run(across_regions=False), roster).leaves == ({0, 1, 2}, {3, 4, 5})
    assert divide_roster(RUN, roster).leaves == ({0, 1, 2, 3, 4, 5},)


@pytest.mark.parametrize(
    ("members", "survivors", "may_open"),
    [("abcd", {0, 1, 2}, True), ("abcd", {0, 1}, False), ("aabc", {0, 1, 2}, False), ("abcdef", {0, 1, 2}, False)],
    ids=["three of four", "two", "three peers of two members", "only half"],
)
def test_a_sum_opens_with_three_members_and_most_of_its_group(
    members: str, survivors: set[int], may_open: bool
) -> None:
    grouping = divide_roster(RUN, roster_of(members))

    assert grouping.may_open(grouping.group_of(0), survivors) == may_open


def test_volunteers_do_not_count_among_the_three_members_of_a_sum() -> None:
    grouping = divide_roster(RUN, roster_of(["a", "b", "c", OPEN_MEMBER]))

    assert grouping.may_open(grouping.group_of(0), {0, 1, 2})
    assert not grouping.may_open(grouping.group_of(0), {0, 1, 3})


@pytest.mark.parametrize(
    ("members", "requests", "left_out"),
    [
        ("abcd", ["b", "b", "b", ""], "b"),
        ("abcd", ["b", "b", "", ""], ""),
        ("abcd", ["d", "c", "d", "b"], "d"),
        ("aaaaabcd", ["b"] * 5 + [""] * 3, ""),
        ("abc", ["b", "b", "b"], ""),
    ],
    ids=["a majority", "only half", "the most requested", "many peers of one member", "no sum would remain"],
)
def test_the_majority_of_members_chooses_whom_to_leave_out(members: str, requests: list[str], left_out: str) -> None:
    roster = roster_of(members)
    for index, request in enumerate(requests):
        roster = with_entry(roster, index, leave_out=request)

    grouping = divide_roster(RUN, roster)

    assert grouping.left_out == left_out
    assert grouping.contributors == {index for index, member in enumerate(members) if member != left_out}


@pytest.mark.parametrize("weights", [(1, 1, 1), (5, 5, 2, 3), (1,) * 16])
def test_codes_at_the_ends_of_their_ranges_add_up_without_wrapping(weights: tuple[int, ...]) -> None:
    roster = replace(roster_of(numbered_members(len(weights))), weights=weights)
    group = frozenset(range(len(weights)))
    group_codes = GroupCodes(RUN, roster, group)
    codes = group_codes.codes_of_peer(0)
    ranges_K = np.ones(1, np.float32)

    # Each peer's range is so much wider that its weighted value has the same limit as the heaviest peer's.
    limits = [weights[index] * group_codes.ranges_of_peer(index, ranges_K).item() for index in group]

    assert limits == pytest.approx([max(weights)] * len(weights))
    group_codes.check_fit()
    assert 2 * codes.zero * len(weights) <= 255 < 2 * (codes.zero + 1) * len(weights)
