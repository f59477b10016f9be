"""Random fault schedules, a fixed set of seeds on every run; `make lab NAME=chaos` runs more."""

import asyncio
import json
import os
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from benchmarks.memory_network import VirtualDeadlockError, run_virtual
from swarm.charter.manifest import Charter, Mean
from tests.long import LONG, lab_after, long_after
from tests.simulated.chaos import faults, schedules
from tests.simulated.chaos.faults import Schedule
from tests.simulated.chaos.schedules import play
from tests.simulated.chaos.seeds import Outcome, OverdueError, play_all, processor_time_limit
from tests.simulated.chaos.upgraded import has_history
from tests.summary import Spread

SEEDS = 130
IN_CI = range(5, 15)
PER_TEST = 5
FOUND = (*faults.UNSTREAMED, 31)
"""Regression seeds, each of which has found a bug.

The bugs involved an owner that failed just after its replacement had made the result; a value that was proposed
again with more voters than participants; a newcomer that stayed one round behind a fast lone voter; the last peer of
a region, which was not dialable and whose sum no owner accepted; and a peer that never caught up with back-to-back
rounds.
"""


@pytest.mark.parametrize(
    "first", [*long_after(0, IN_CI[::PER_TEST]), *lab_after(0, [0, *range(IN_CI.stop, SEEDS, PER_TEST)])]
)
def test_every_schedule_keeps_one_state_and_recovers(first: int) -> None:
    outcomes = [play(seed) for seed in range(first, first + PER_TEST)]
    assert all(outcome.rounds > 3 or outcome.faults for outcome in outcomes)


@pytest.mark.parametrize("seed", long_after(0, FOUND))
def test_a_schedule_that_once_failed_does_not_fail_again(seed: int) -> None:
    assert play(seed).faults


@pytest.mark.parametrize("offset", long_after(1, (0, 3, 5, 31, 48, 662)))
def test_schedules_with_timed_rounds_keep_one_state_and_recover(offset: int) -> None:
    assert play(schedules.TIMED + offset).rounds >= faults.MORE_ROUNDS


@pytest.mark.parametrize("offset", long_after(2, [*range(8), 48]))
def test_schedules_under_any_rules_end_on_one_chain(offset: int) -> None:
    assert play(schedules.ANY_RULES + offset).rounds >= faults.MORE_ROUNDS


@pytest.mark.parametrize("offset", long_after(0, range(2)))
def test_schedules_with_adaptive_momentum_end_on_one_chain(offset: int) -> None:
    assert play(schedules.ADAPTIVE + offset).rounds >= faults.MORE_ROUNDS


@pytest.mark.parametrize("offset", long_after(0, range(3)))
def test_schedules_with_late_threads_end_on_one_chain(offset: int) -> None:
    assert play(schedules.THREADED + offset).rounds >= faults.MORE_ROUNDS


@LONG
@pytest.mark.skipif(not has_history(), reason="the sources of earlier releases come from git")
@pytest.mark.parametrize("offset", range(4))
def test_run_that_an_earlier_release_left_mid_vote_resumes(offset: int) -> None:
    assert play(schedules.UPGRADED + offset).rounds >= faults.MORE_ROUNDS


def test_ci_seeds_cover_the_settings_that_found_writes_and_mixes_of_them() -> None:
    async def charters() -> list[Charter]:
        return [Schedule(seed, print).sim.charter for seed in IN_CI]

    drawn = {
        (each.training.fragments, each.training.waits, each.reduce.codec, each.reduce.result_codec, each.aggregation)
        for each in run_virtual(charters())
    }
    assert (4, False, "int2", "int3", Mean(guarded=True)) in drawn
    assert len({each[:2] for each in drawn}) >= 3


@LONG
def test_a_seed_means_the_same_run_in_every_process() -> None:
    texts = {
        subprocess.run(
            [sys.executable, "-m", "tests.simulated.chaos.schedules", "--seed", "12", "-v"],
            capture_output=True,
            check=True,
            text=True,
        ).stdout.rpartition("1 seeds")[0]
        for _ in range(2)
    }
    assert len(texts) == 1


def test_failure_is_printed_with_the_command_that_replays_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(faults, "RECOVERY_LIMIT_S", 0.0)
    with pytest.raises(AssertionError, match="no progress") as failure:
        play(12)
    hash_seed = os.environ["PYTHONHASHSEED"]
    assert f"PYTHONHASHSEED={hash_seed} python -m tests.simulated.chaos.schedules --seed 12 -v" in str(failure.value)


def test_endless_schedule_fails_with_its_command(monkeypatch: pytest.MonkeyPatch) -> None:
    async def loop(_schedule: Schedule) -> Outcome:
        while True:  # noqa: ASYNC110 - it must not end
            await asyncio.sleep(0)

    monkeypatch.setattr(schedules, "TIME_LIMIT_S", 0.1)
    monkeypatch.setattr(Schedule, "run", loop)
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
    monkeypatch.setattr(faults, "RECOVERY_LIMIT_S", 0.0)
    monkeypatch.setattr(sys, "argv", ["schedules", "--seed", "12", "--summary", str(tmp_path / "found.json")])
    assert schedules.main() == 1
    found = json.loads((tmp_path / "found.json").read_text())
    assert (found["first_seed"], found["seeds"], found["failed"]) == (12, 1, [12])


@LONG
def test_processes_share_the_seeds_and_one_output(capsys: pytest.CaptureFixture[str]) -> None:
    tally = play_all(_fail_at_three, range(2, 6), processes=2)
    assert tally.failed == [3]
    assert tally.figures() == {
        "seeds": 4,
        "failed": [3],
        "rounds": 2 + 4 + 5,
        "faults": {"kill": 3},
        "recovery_s": Spread(2.0, 2.0, 4.0, 5.0, 5.0),
    }
    assert capsys.readouterr().out.startswith("\nseed 3\n4 seeds, 1 failed")


def test_an_interrupted_suite_keeps_the_seeds_so_far() -> None:
    def until_five(seed: int) -> Outcome:
        if seed == 5:
            raise KeyboardInterrupt
        return _fail_at_three(seed)

    tally = play_all(until_five, range(2, 9), processes=1)
    assert (tally.seeds, tally.failed) == (3, [3])


def _fail_at_three(seed: int) -> Outcome:
    assert seed != 3, "seed 3"
    return Outcome((), Counter(kill=1), rounds=seed, recovery_s=float(seed))


@pytest.mark.parametrize("seed", long_after(0, (703, schedules.TIMED + 705, schedules.ANY_RULES + 744)))
def test_schedules_with_contiguous_fragments_recover(seed: int) -> None:
    """The last one has secure sums."""
    assert play(seed).rounds >= faults.MORE_ROUNDS
