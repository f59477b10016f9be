"""Plays schedules with dropouts from secure sums in groups. `make lab NAME=grouped` plays a thousand."""

from collections import Counter

import pytest

from tests.long import LAB
from tests.simulated.chaos import grouped
from tests.simulated.chaos.faults import MORE_ROUNDS
from tests.simulated.chaos.grouped import GroupedSchedule
from tests.simulated.chaos.schedules import GROUPED, play
from tests.simulated.chaos.secure_phases import Phase, Role

TWO_GROUPS_OFFSET = 72
_MAX_TRIES = 5


def test_a_run_survives_a_dropout_in_each_phase_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    async def drop_out_in_each_phase(schedule: GroupedSchedule) -> None:
        for phase in Phase:
            for _ in range(_MAX_TRIES):  # an ambush gives up while the run recovers from the last one
                if not schedule._dropouts[phase]:
                    await schedule.drop_out_in(phase)

    monkeypatch.setattr(GroupedSchedule, "_inject_faults", drop_out_in_each_phase)
    monkeypatch.setattr(grouped, "MAX_AWAY_S", 1.0)
    monkeypatch.setattr(grouped, "_ROLLBACK_CHANCE", 0.0)

    outcome = play(GROUPED + TWO_GROUPS_OFFSET)

    assert outcome.counts["dropouts"].keys() >= set(Phase)
    assert outcome.rounds >= MORE_ROUNDS


@LAB
def test_schedules_draw_every_phase_role_and_kind_of_charter() -> None:
    outcomes = [play(GROUPED + offset) for offset in range(100, 130)]

    dropouts = sum((outcome.counts["dropouts"] for outcome in outcomes), Counter[str]())
    swarms = sum((outcome.counts["swarms"] for outcome in outcomes), Counter[str]())
    assert dropouts.keys() == {*Phase, *Role, "kill", "hang", "cut link"}
    assert swarms.keys() >= {"one group", "several groups", "masks by region", "trainers wait", "trainers do not wait"}
    assert any(outcome.kinds["rollback"] for outcome in outcomes)
