"""Tests that leaving out members in turn gets past a spoiler, and costs honest members little."""

from collections import Counter
from collections.abc import Callable, Set
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest

from swarm.reduce.grouping import Grouping, divide_roster
from swarm.round.schemes.leave_one_out import LeaveOneOut
from tests.unit.reduce.secure.rosters import grouped_run, numbered_members, roster_of

RUN = grouped_run()
FIVE_MEMBERS = numbered_members(5)
Fails = Callable[[int, Set[str]], bool]
"""Given a round and the members in a group's sum, returns whether that sum fails."""


@dataclass
class History:
    sums: int = 0
    failed_sums: int = 0
    left_out: list[str] = field(default_factory=list[str])
    """The member that each committed round has left out."""


def play(members: list[str], rounds: int, fails: Fails) -> History:
    """Play some rounds, each of which is attempted until a group's sum succeeds."""
    choice = LeaveOneOut()
    history = History()
    while len(history.left_out) < rounds:
        round_number = len(history.left_out) + 1
        grouping = divide_roster(RUN, roster_of(members, round_number, leave_out=choice.member))
        groups = [leaf & grouping.contributors for leaf in grouping.leaves]
        opened = [group for group in groups if not fails(round_number, {members[index] for index in group})]
        history.sums += len(groups)
        history.failed_sums += len(groups) - len(opened)
        assert history.failed_sums < 1000, "the search never ends"

        if opened:
            choice.note_record(record_of(grouping, frozenset[int]().union(*opened)), grouping, lost=set())
            history.left_out.append(grouping.left_out)
        else:
            choice.note_failure(grouping, range(len(members)), lost=set())
    return history


def record_of(grouping: Grouping, counted: Set[int]) -> Any:
    value = SimpleNamespace(contributors=(grouping.roster.bitmap(counted),), is_rejected=False)
    return SimpleNamespace(roster=grouping.roster, value=value)


@pytest.mark.parametrize("spoiler", FIVE_MEMBERS)
def test_three_quarters_of_the_sums_commit_although_one_of_five_always_spoils(spoiler: str) -> None:
    for rounds in (16, 32, 100):
        history = play(FIVE_MEMBERS, rounds, lambda _round, members: spoiler in members)
        assert history.failed_sums <= history.sums / 4


def test_one_accident_leaves_one_member_out_for_one_round() -> None:
    accidents = [3]

    def fails_once(round_number: int, _members: Set[str]) -> bool:
        return round_number in accidents and bool(accidents.pop())

    history = play(FIVE_MEMBERS, 8, fails_once)

    assert [bool(member) for member in history.left_out] == [False, False, True] + [False] * 5


def test_a_member_that_was_lost_is_the_first_to_be_left_out() -> None:
    for lost, member in enumerate(FIVE_MEMBERS):
        choice = LeaveOneOut()
        choice.note_failure(divide_roster(RUN, roster_of(FIVE_MEMBERS)), range(5), lost={lost})
        assert choice.member == member


@pytest.mark.parametrize("spoiler", FIVE_MEMBERS)
def test_a_mended_member_is_back_within_two_turns(spoiler: str) -> None:
    history = play(FIVE_MEMBERS, 60, lambda round_number, members: round_number <= 30 and spoiler in members)

    assert history.left_out[29] == spoiler
    assert spoiler not in history.left_out[30 + 16 :]
    assert history.left_out[-1] == ""


def test_a_framed_member_is_not_left_out_for_good() -> None:
    history = play(FIVE_MEMBERS, 1000, lambda _round, members: {"m0", "m1"} <= members)

    rounds_left_out = Counter(history.left_out)
    assert rounds_left_out.keys() == {"m0", "m1"}
    assert min(rounds_left_out.values()) > 200


def test_among_64_members_the_failing_groups_narrow_the_search() -> None:
    history = play(numbered_members(64), 16, lambda _round, members: "m40" in members)

    assert history.failed_sums <= 6
    assert history.left_out[-1] == "m40"


def test_the_search_begins_anew_if_only_a_sum_of_all_members_can_succeed() -> None:
    failures = iter([True])
    history = play(FIVE_MEMBERS, 2, lambda _round, members: next(failures, len(members) < 5))

    assert history.left_out == ["", ""]
