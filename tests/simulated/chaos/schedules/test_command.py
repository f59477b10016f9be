"""Tests the program that plays random fault schedules."""

import asyncio
import json
import os
import subprocess
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.memory_network import VirtualDeadlockError
from benchmarks.memory_network.virtual_time import VirtualTimeLoop
from tests.long import LONG
from tests.paths import ROOT
from tests.simulated.chaos.schedules import recovery
from tests.simulated.chaos.schedules.__main__ import main
from tests.simulated.chaos.schedules.plan import Family, Faults, Options
from tests.simulated.chaos.schedules.play import play
from tests.simulated.chaos.schedules.seeds import Outcome, OverdueError, play_all, processor_time_limit
from tests.summary import Spread

PROGRAM = "tests.simulated.chaos.schedules"


@LONG
def test_a_seed_means_the_same_run_in_every_process() -> None:
    options = Options(Family.SECURE, (Faults.MEMBER, Faults.ROLLBACKS, Faults.GOVERNANCE), late_threads=True)
    command = [sys.executable, "-m", PROGRAM, "--seed", "1", *options.arguments(), "-v"]
    lines: list[str] = []

    play(1, options, lines.append)
    output = subprocess.check_output(command, cwd=ROOT, encoding="utf-8")

    assert any("RoundCommitted" in line for line in lines)
    assert output.splitlines()[: len(lines)] == lines


def test_a_failure_is_in_the_summary_and_prints_its_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = "--seed 12 --family public --faults member --no-late-threads"
    summary_path = tmp_path / "summary.json"
    monkeypatch.setattr(recovery, "RECOVERY_LIMIT_S", 0.0)
    monkeypatch.setattr(sys, "argv", ["schedules", *arguments.split(), "--summary", str(summary_path)])

    assert main() == 1

    output = capsys.readouterr().out
    assert "no recovery in 0 s" in output
    assert f"PYTHONHASHSEED={os.environ['PYTHONHASHSEED']} python -m {PROGRAM} {arguments} -v" in output
    assert json.loads(summary_path.read_text())["failed"] == [12]


def test_faults_that_cannot_strike_the_family_are_refused(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["schedules", "--family", "plain", "--faults", "dropouts"])

    with pytest.raises(SystemExit):
        main()

    assert "not all of these faults can strike the family plain" in capsys.readouterr().err


def test_endless_schedule_fails_with_its_command(monkeypatch: pytest.MonkeyPatch) -> None:
    async def run_for_ever(*_: object) -> Outcome:
        while True:  # noqa: ASYNC110 - it must not end
            await asyncio.sleep(0)

    monkeypatch.setattr(f"{PROGRAM}.play.TIME_LIMIT_S", 0.1)
    monkeypatch.setattr(f"{PROGRAM}.play._play_and_check", run_for_ever)

    with pytest.raises(AssertionError, match=r"(?s)no end after 0\.1 s.*--seed 12 -v"):
        play(12, Options())


def test_timeout_is_reported_even_if_its_alarm_causes_another_error() -> None:
    with pytest.raises(OverdueError, match=r"no end after 0\.1 s"), processor_time_limit(0.1):
        try:
            while True:
                pass
        except OverdueError:
            raise VirtualDeadlockError("a task was interrupted and never resumed") from None


def test_time_limit_leaves_no_event_loop_running() -> None:
    def keep_busy(loop: VirtualTimeLoop) -> None:
        loop.call_soon(keep_busy, loop)

    # The alarm strikes at a random instruction, and about one in ten of those would skip the loop's clean-up.
    for _ in range(100):
        with closing(VirtualTimeLoop()) as loop:
            keep_busy(loop)
            with pytest.raises(OverdueError), processor_time_limit(0.005):
                loop.run_forever()

        with pytest.raises(RuntimeError, match="no running event loop"):
            asyncio.get_running_loop()


def fake_play_that_fails_seed_3(seed: int) -> Outcome:
    """Pretend that a schedule had one kill, and as many rounds and seconds of recovery as its seed says."""
    assert seed != 3, "seed 3"
    return Outcome("plain", seed, float(seed), "", {"faults": Counter(kill=1)})


@LONG
def test_processes_share_the_seeds_and_one_output(capsys: pytest.CaptureFixture[str]) -> None:
    tally = play_all(fake_play_that_fails_seed_3, seeds=[2, 3, 4, 5], processes=2)

    assert tally.failed == [3]
    assert tally.figures() == {
        "seeds": 4,
        "failed": [3],
        "families": {"plain": {"passed": 3, "rounds": 2 + 4 + 5, "recovery_s": Spread.of([2.0, 4.0, 5.0])}},
        "faults": {"kill": 3},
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
