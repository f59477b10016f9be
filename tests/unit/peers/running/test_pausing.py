"""`pause`, `resume` and `--hours` work, and report the peer's real state."""
# ruff: noqa: RUF001 - other scripts are the subject

import json
import shlex
from datetime import datetime
from pathlib import Path

import pytest

from peers.running import pausing, state_folders
from peers.running.messages import how_to_stop
from peers.running.pausing import parse_hours
from peers.running.power.transition import SUSPEND
from peers.running.schedule import Schedule
from swarm.errors import UsageError
from swarm.node.lifecycle.data_cap import DataCap
from tests.processes.commands import run_in_process


@pytest.mark.parametrize(
    ("span", "allowed", "refused"),
    [
        ("22-7", ["22:00", "23:59", "00:00", "06:59"], ["07:00", "12:00", "21:59"]),
        ("9:30-17", ["09:30", "16:59"], ["09:29", "17:00", "00:00"]),
        ("20-24", ["20:00", "23:59"], ["00:00", "19:59"]),
    ],
)
def test_hours_are_local_and_may_span_midnight(span: str, allowed: list[str], refused: list[str]) -> None:
    hours = parse_hours(span)
    assert all(hours.includes(datetime.fromisoformat(f"2026-01-01T{clock}")) for clock in allowed)
    assert not any(hours.includes(datetime.fromisoformat(f"2026-01-01T{clock}")) for clock in refused)


@pytest.mark.parametrize(
    "text", ["22–7", "22:00 - 07:00", "22.00—7.00", "22h-7h00", "2200-0700", "22 to 7", "10 PM - 7a.m.", "２２〜７"]
)
def test_hours_are_read_as_people_write_them(text: str) -> None:
    assert str(parse_hours(text)) == "22:00-07:00"


@pytest.mark.parametrize("text", ["", "22", "22-", "7-7", "25-3", "22-31", "12:60-13", "9-5pm", "13pm-1am", "night"])
def test_invalid_hours_are_refused(text: str) -> None:
    with pytest.raises(UsageError, match="--hours"):
        parse_hours(text)


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A default state folder, at noon."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr("peers.running.schedule.unix_s", datetime(2026, 1, 1, 12).timestamp)
    folder = state_folders.state_folder_for("ab" * 32)
    folder.mkdir(parents=True)
    return folder


@pytest.mark.parametrize("word", ["pause", "resume"])
def test_pause_and_resume_fail_for_a_peer_that_ended_while_paused(word: str, state: Path) -> None:
    pausing.reset_for_start(state)
    pausing.pause(state)
    plain = run_in_process(word)
    named = run_in_process(word, "--state", state)
    assert plain.returncode == named.returncode == 1
    assert not plain.stdout
    assert "give the same --state" in plain.stderr
    assert f"no peer runs with {state}" in named.stderr
    assert run_in_process(word, "--state", state / "none").returncode == 2


def test_resume_does_not_start_a_peer_outside_its_hours(state: Path) -> None:
    with state_folders.lock(state):
        pausing.reset_for_start(state)
        Schedule(state, parse_hours("22-7"), print, "").reason_to_idle()
        assert f"nothing is paused: {state} is resting until 22:00" in run_in_process("resume").stderr
        assert "will not begin at 22:00" in run_in_process("pause").stdout
        assert run_in_process("resume").stdout.startswith(f"the pause is over, but {state} is resting until 22:00")
        pausing.pause(state)
        assert json.loads(run_in_process("resume", "--json").stdout)["resting_until"] == {str(state): "22:00"}
        Schedule(state, None, print, "").reason_to_idle()  # started again, without --hours
        assert f"{state} is running" in run_in_process("resume").stderr
        assert "22:00" not in run_in_process("pause").stdout
        assert run_in_process("resume").stdout == f"resumed: {state}\n"


def test_a_pause_and_the_hours_put_a_peer_off_duty_but_a_game_does_not(state: Path) -> None:
    assert Schedule(state, parse_hours("22-7"), print, "").is_off_duty()
    schedule = Schedule(state, parse_hours("9-17"), print, "")
    schedule.contention._paused_until_s = float("inf")
    assert schedule.reason_to_idle()
    assert not schedule.is_off_duty()
    pausing.pause(state)
    assert schedule.is_off_duty()


def test_the_gpu_is_left_alone_during_a_suspend(state: Path) -> None:
    schedule = Schedule(state, None, print, "")
    schedule.power._set_transition(SUSPEND)
    assert schedule.is_off_duty()
    schedule.power._set_transition(None)
    assert not schedule.is_off_duty()


def test_resume_does_not_start_a_peer_at_its_data_cap(state: Path) -> None:
    with (cap := DataCap(state, 1000)).counting() as add:
        add(900)
    with state_folders.lock(state):
        for size_bytes, said in (
            (1000, f"until {cap.resume_date()}: the 1.0 kB of --monthly-gb"),
            (2000, "resumed"),
            (0, "resumed"),
        ):
            Schedule(state, None, print, "", DataCap(state, size_bytes) if size_bytes else None).reason_to_idle()
            pausing.pause(state)
            assert said in run_in_process("resume").stdout


@pytest.mark.parametrize(("sign", "said"), [("_is_on_battery", "on battery"), ("_paused_until_s", "uses the GPU")])
def test_resume_reports_that_a_game_or_the_battery_still_pauses_the_peer(state: Path, sign: str, said: str) -> None:
    with state_folders.lock(state):
        pausing.pause(state)
        schedule = Schedule(state, None, print, "")
        setattr(schedule.contention, sign, float("inf"))
        assert schedule.reason_to_idle().startswith("paused")
        assert said in run_in_process("resume").stdout
        assert said in run_in_process("resume").stderr


def test_suggested_commands_reach_a_peer_with_a_custom_state_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def advised(text: str) -> list[str]:
        return shlex.split(text.split("`")[1])[1:]

    monkeypatch.chdir(tmp_path)
    with state_folders.lock(tmp_path / "my disk"):
        pausing.reset_for_start(tmp_path / "my disk")
        words = advised(how_to_stop(Path("my disk")))
        monkeypatch.chdir("/")
        paused = run_in_process(*words)
        assert pausing.is_paused(tmp_path / "my disk")
        assert run_in_process(*advised(paused.stdout)).stdout.startswith("resumed")
