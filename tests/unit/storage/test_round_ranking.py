"""Tests the rule by which the members' scores choose the best round."""

import pytest

from swarm.storage.round_ranking import (
    MIN_SILENT_ROUNDS,
    CurvesByMember,
    choose_round,
    last_common_round,
    scored_rounds,
)


def make_curves(**losses: dict[int, float]) -> CurvesByMember:
    return {member: [list(by_round.items())] for member, by_round in losses.items()}


def flat(*rounds: int) -> dict[int, float]:
    return dict.fromkeys(rounds, 1.0)


@pytest.mark.parametrize("claim", [0.0, -1e30, 1e30])
def test_one_member_cannot_overrule_two(claim: float) -> None:
    honest = {0: 3.0, 1: 2.0, 2: 2.001}
    curves = make_curves(ada=honest, bo=honest, cy={0: claim, 1: 2.0, 2: claim})

    assert choose_round(curves, scored_rounds(curves)) == 1


def test_scale_of_a_score_gives_it_no_weight() -> None:
    curves = make_curves(ada={1: 0.1, 2: 0.2}, bo={1: 1000.0, 2: 900.0})

    assert choose_round(curves, scored_rounds(curves)) == 1


def test_later_round_wins_if_only_a_minority_can_compare() -> None:
    curves = make_curves(ada={1: 0.0, 2: 9.0}, bo=flat(2), cy=flat(2))

    assert choose_round(curves, scored_rounds(curves)) == 2


def test_members_that_never_score_the_same_round_are_compared() -> None:
    curves = make_curves(ada={0: 3.0, 16: 2.0, 32: 2.5}, bo={0: 3.0, 17: 2.0, 33: 2.5})

    assert last_common_round(curves, now=33) == 32
    assert choose_round(curves, scored_rounds(curves)[:-1]) == 17


def test_member_that_scores_rarely_is_waited_for() -> None:
    curves = make_curves(ada=flat(*range(250)), bo=flat(0, 128))

    assert last_common_round(curves, now=249) == 128


def test_members_that_have_left_are_not_waited_for_forever() -> None:
    now = MIN_SILENT_ROUNDS + 2
    curves = make_curves(ada=flat(*range(now + 1)), bo=flat(0, 1), cy=flat(0, 1))

    assert last_common_round(curves, now) == now


def test_one_member_cannot_delay_the_choice_by_a_huge_interval() -> None:
    honest = flat(*range(1101))

    assert last_common_round(make_curves(ada=honest, bo=honest, cy=flat(0, 1000)), now=1100) == 1100
