"""Tests the rule by which the members' scores choose the best round."""

import pytest

from swarm.storage.round_ranking import MAX_MISSED_ROUNDS, ScoresByMember, awaited_rounds, choose_round, complete_rounds


def make_table(**curves: dict[int, float]) -> dict[int, ScoresByMember]:
    table: dict[int, ScoresByMember] = {}
    for member, curve in curves.items():
        for number, loss in curve.items():
            table.setdefault(number, {})[member] = {"loss": loss}
    return table


def flat(*rounds: int) -> dict[int, float]:
    return dict.fromkeys(rounds, 1.0)


@pytest.mark.parametrize("claim", [0.0, -1e30, 1e30])
def test_one_member_cannot_overrule_two(claim: float) -> None:
    honest = {0: 3.0, 1: 2.0, 2: 2.001}
    table = make_table(ada=honest, bo=honest, cy={0: claim, 1: 2.0, 2: claim})

    assert choose_round(table, table) == 1


def test_scale_of_a_score_gives_it_no_weight() -> None:
    table = make_table(ada={1: 0.1, 2: 0.2}, bo={1: 1000.0, 2: 900.0})

    assert choose_round(table, table) == 1


def test_later_round_wins_if_only_a_minority_can_compare() -> None:
    table = make_table(ada={1: 0.0, 2: 9.0}, bo=flat(2), cy=flat(2))

    assert choose_round(table, table) == 2


def test_only_rounds_that_all_have_scored_are_complete() -> None:
    table = make_table(ada=flat(0, 1, 2, 3, 4, 5), bo=flat(0, 2, 4), cy=flat(0, 4))

    assert complete_rounds(table) == [0, 4]


def test_member_that_has_left_is_not_waited_for_forever() -> None:
    curve = flat(*range(MAX_MISSED_ROUNDS + 2))

    assert complete_rounds(make_table(ada=curve, bo=curve, cy=flat(0))) == [0, MAX_MISSED_ROUNDS + 1]


def test_minority_never_completes_a_round_alone() -> None:
    assert complete_rounds(make_table(ada=flat(*range(50)), bo=flat(0), cy=flat(0))) == [0]


def test_round_that_a_member_has_skipped_is_not_awaited() -> None:
    table = make_table(ada=flat(0, 1, 2, 3), bo=flat(0, 2), cy=flat(0))

    assert awaited_rounds(table) == [2, 3]
