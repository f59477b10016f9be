"""Plays a fixed set of random fault schedules, and tests the program that plays them. `make lab NAME=chaos` plays more.

A schedule is a swarm and a series of faults that are drawn from one seed. `play` raises unless the swarm keeps all
invariants and recovers. Each kind of schedule has its own range of seeds (see `schedules.py`), in which the tests name
seeds by their offset.
"""

import asyncio
import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from benchmarks.memory_network import VirtualDeadlockError
from swarm.charter.manifest import Charter, Mean
from tests.long import LONG, lab_after, long_after
from tests.simulated.chaos import faults, schedules
from tests.simulated.chaos.faults import MORE_ROUNDS, Schedule
from tests.simulated.chaos.schedules import play
from tests.simulated.chaos.seeds import Outcome, OverdueError, play_all, processor_time_limit
from tests.simulated.chaos.upgraded import has_history
from tests.simulated.swarm_helpers import in_virtual_time
from tests.summary import Spread

SEEDS_PER_TEST = 5
CI_SEEDS = range(5, 15)
FIRST_SEEDS_IN_CI = CI_SEEDS[::SEEDS_PER_TEST]
FIRST_SEEDS_IN_LAB = [seed for seed in range(0, 130, SEEDS_PER_TEST) if seed not in CI_SEEDS]
REGRESSION_SEEDS = (*faults.WHOLE_MODEL_SEEDS, 31)
"""Seeds that have found a bug.

The bugs involved an owner that failed just after its replacement had made the result; a value that was proposed
again with more voters than participants; a newcomer that stayed one round behind a fast lone voter; the last peer of
a region, which was not dialable and whose sum no owner accepted; and a peer that never caught up with back-to-back
rounds.
"""


# --- the schedules ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("first_seed", long_after(0, FIRST_SEEDS_IN_CI) + lab_after(0, FIRST_SEEDS_IN_LAB))
def test_every_schedule_keeps_one_state_and_recovers(first_seed: int) -> None:
    for seed in range(first_seed, first_seed + SEEDS_PER_TEST):
        outcome = play(seed)

        assert outcome.faults
        assert outcome.rounds >= MORE_ROUNDS


@LONG
@pytest.mark.parametrize("seed", REGRESSION_SEEDS)
def test_a_schedule_that_once_failed_does_not_fail_again(seed: int) -> None:
    assert play(seed).faults


@pytest.mark.parametrize("offset", long_after(1, (0, 3, 5, 31, 48, 662)))
def test_schedules_with_timed_rounds_keep_one_state_and_recover(offset: int) -> None:
    assert play(schedules.TIMED + offset).rounds >= MORE_ROUNDS


@pytest.mark.parametrize("offset", long_after(2, (0, 1, 2, 5, 6, 7, 48)) + lab_after(0, (3, 4)))
def test_schedules_under_any_rules_end_on_one_chain(offset: int) -> None:
    assert play(schedules.ANY_RULES + offset).rounds >= MORE_ROUNDS


@LONG
@pytest.mark.parametrize("offset", range(2))
def test_schedules_with_adaptive_momentum_end_on_one_chain(offset: int) -> None:
    assert play(schedules.ADAPTIVE + offset).rounds >= MORE_ROUNDS


@LONG
@pytest.mark.parametrize("offset", lab_after(2, (0, 2, 1)))
def test_schedules_with_late_threads_end_on_one_chain(offset: int) -> None:
    assert play(schedules.THREADED + offset).rounds >= MORE_ROUNDS


@LONG
@pytest.mark.skipif(not has_history(), reason="the sources of earlier releases come from git")
@pytest.mark.parametrize("offset", lab_after(2, range(4)))
def test_run_that_an_earlier_release_left_mid_vote_resumes(offset: int) -> None:
    assert play(schedules.UPGRADED + offset).rounds >= MORE_ROUNDS


@LONG
@pytest.mark.parametrize(
    "seed", [703, schedules.TIMED + 705, schedules.ANY_RULES + 744], ids=["by steps", "timed", "secure sums"]
)
def test_schedules_with_contiguous_fragments_recover(seed: int) -> None:
    assert play(seed).rounds >= MORE_ROUNDS


def has_settings_of_tapestry_found(charter: Charter) -> bool:
    return (
        charter.training.fragments == 4
        and not charter.training.waits
        and charter.reduce.codec == "int2"
        and charter.reduce.result_codec == "int3"
        and charter.aggregation == Mean(guarded=True)
    )


@in_virtual_time
async def test_ci_seeds_cover_the_settings_that_found_writes_and_mixes_of_them() -> None:
    charters = [Schedule(seed, notify=print).sim.charter for seed in CI_SEEDS]

    assert any(has_settings_of_tapestry_found(charter) for charter in charters)
    assert len({(charter.training.fragments, charter.training.waits) for charter in charters}) >= 3


# --- the program that plays them --------------------------------------------------------------------------------------


def print_events_in_new_process(seed: int) -> str:
    """Return the output for one seed, without the summary at its end, which includes the real time taken."""
    command = [sys.executable, "-m", "tests.simulated.chaos.schedules", "--seed", str(seed), "-v"]
    output = subprocess.run(command, capture_output=True, check=True, text=True).stdout
    events, _, _summary = output.rpartition("1 seeds")
    return events


@LONG
def test_a_seed_means_the_same_run_in_every_process() -> None:
    first_run = print_events_in_new_process(seed=12)
    second_run = print_events_in_new_process(seed=12)

    assert first_run
    assert first_run == second_run


def test_failure_is_printed_with_the_command_that_replays_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(faults, "RECOVERY_LIMIT_S", 0.0)

    with pytest.raises(AssertionError, match="no progress") as failure:
        play(12)

    hash_seed = os.environ["PYTHONHASHSEED"]
    assert f"PYTHONHASHSEED={hash_seed} python -m tests.simulated.chaos.schedules --seed 12 -v" in str(failure.value)


def test_endless_schedule_fails_with_its_command(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run_for_ever(_schedule: Schedule) -> Outcome:
        while True:  # noqa: ASYNC110 - it must not end
            await asyncio.sleep(0)

    monkeypatch.setattr(schedules, "TIME_LIMIT_S", 0.1)
    monkeypatch.setattr(Schedule, "run", run_for_ever)

    with pytest.raises(AssertionError, match=r"(?s)no end after 0\.1 s.*--seed 12 -v"):
        play(12)


def test_timeout_is_reported_even_if_its_alarm_causes_another_error() -> None:
    with pytest.raises(OverdueError, match=r"no end after 0\.1 s"), processor_time_limit(0.1):
        try:
            while True:
                pass
        except OverdueError:
            raise VirtualDeadlockError("a task was interrupted and never resumed") from None


def test_a_failed_seed_is_in_the_summary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    summary_path = tmp_path / "summary.json"
    monkeypatch.setattr(faults, "RECOVERY_LIMIT_S", 0.0)
    monkeypatch.setattr(sys, "argv", ["schedules", "--seed", "12", "--summary", str(summary_path)])

    assert schedules.main() == 1

    summary = json.loads(summary_path.read_text())
    assert summary["first_seed"] == 12
    assert summary["seeds"] == 1
    assert summary["failed"] == [12]


def fake_play_that_fails_seed_3(seed: int) -> Outcome:
    """Pretend that a schedule had one kill, and as many rounds and seconds of recovery as its seed says."""
    assert seed != 3, "seed 3"
    return Outcome(faults=(), kinds=Counter(kill=1), rounds=seed, recovery_s=float(seed))


@LONG
def test_processes_share_the_seeds_and_one_output(capsys: pytest.CaptureFixture[str]) -> None:
    tally = play_all(fake_play_that_fails_seed_3, seeds=[2, 3, 4, 5], processes=2)

    assert tally.failed == [3]
    assert tally.figures() == {
        "seeds": 4,
        "failed": [3],
        "rounds": 2 + 4 + 5,
        "faults": {"kill": 3},
        "recovery_s": Spread(least=2.0, percent_1=2.0, middle=4.0, percent_99=5.0, most=5.0),
    }
    assert capsys.readouterr().out.startswith("\nseed 3\n4 seeds, 1 failed")


def test_an_interrupted_suite_keeps_the_seeds_so_far() -> None:
    def interrupt_at_seed_5(seed: int) -> Outcome:
        if seed == 5:
            raise KeyboardInterrupt
        return fake_play_that_fails_seed_3(seed)

    tally = play_all(interrupt_at_seed_5, seeds=range(2, 9), processes=1)

    assert tally.seeds == len([2, 3, 4])
    assert tally.failed == [3]
