"""`tapestry pause`, `resume` and `--hours` free a machine, and the commands report the peer's real state.

A running peer holds its state folder's lock, and its `Schedule` notes there why it is idle. The commands act through
that folder. A peer is *off duty* if it is idle whatever the GPU does, so that it need not watch the GPU for games.
"""
# ruff: noqa: RUF001 - other scripts are the subject

import math
import shlex
from collections.abc import Callable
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
from tests.command_line import tapestry
from tests.unit.peers.cli.invoking import USAGE_ERROR, expect_refusal, run_for_json


@pytest.mark.parametrize(
    ("span", "times_within", "times_outside"),
    [
        ("22-7", ["22:00", "23:59", "00:00", "06:59"], ["07:00", "12:00", "21:59"]),
        ("9:30-17", ["09:30", "16:59"], ["09:29", "17:00", "00:00"]),
        ("20-24", ["20:00", "23:59"], ["00:00", "19:59"]),
    ],
)
def test_hours_are_local_and_may_span_midnight(span: str, times_within: list[str], times_outside: list[str]) -> None:
    hours = parse_hours(span)

    for time in times_within:
        assert hours.includes(datetime.fromisoformat(f"2026-01-01T{time}"))
    for time in times_outside:
        assert not hours.includes(datetime.fromisoformat(f"2026-01-01T{time}"))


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
    """A state folder in the default place. The time is noon."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr("peers.running.schedule.unix_s", datetime(2026, 1, 1, 12).timestamp)
    folder = state_folders.state_folder_for("ab" * 32)
    folder.mkdir(parents=True)
    return folder


def make_schedule(state: Path, *, hours: str | None = None, cap: DataCap | None = None) -> Schedule:
    parsed_hours = None if hours is None else parse_hours(hours)
    return Schedule(state, parsed_hours, show_idle=print, resume_command="", cap=cap)


def note_idle_cause(schedule: Schedule) -> str:
    """Let a schedule check once whether its peer must be idle, which it notes in the state folder."""
    return schedule.reason_to_idle()


def start_a_game(schedule: Schedule) -> None:
    schedule.contention._paused_until_s = math.inf


def unplug_the_laptop(schedule: Schedule) -> None:
    schedule.contention._is_on_battery = True


def test_pause_survives_a_crash(state: Path) -> None:
    pausing.pause(state)

    pausing.reset_for_start(state)

    assert make_schedule(state, hours=None).reason_to_idle().startswith("paused")
    assert pausing.is_idle(state)


def test_stopping_the_peer_ends_a_pause(state: Path) -> None:
    pausing.pause(state)
    schedule = make_schedule(state, hours=None)
    schedule.stop()

    schedule.run(first=None, new_peer=lambda: pytest.fail("a stopped schedule starts no peer"))

    assert not pausing.is_paused(state)


@pytest.mark.parametrize("command", ["pause", "resume"])
def test_pause_and_resume_fail_for_a_peer_that_ended_while_paused(command: str, state: Path) -> None:
    pausing.reset_for_start(state)
    pausing.pause(state)

    assert "give the same --state" in expect_refusal(command)
    assert f"no peer runs with {state}" in expect_refusal(command, "--state", state)
    tapestry(command, "--state", state / "none", code=USAGE_ERROR)


def test_resume_does_not_start_a_peer_outside_its_hours(state: Path) -> None:
    with state_folders.lock(state):
        pausing.reset_for_start(state)
        note_idle_cause(make_schedule(state, hours="22-7"))

        assert f"nothing is paused: {state} is resting until 22:00" in tapestry("resume", code=1)
        assert "will not begin at 22:00" in tapestry("pause")
        assert tapestry("resume").startswith(f"the pause is over, but {state} is resting until 22:00")
        pausing.pause(state)
        assert run_for_json("resume")["resting_until"] == {str(state): "22:00"}


def test_earlier_hours_are_forgotten_when_the_peer_starts_without_them(state: Path) -> None:
    with state_folders.lock(state):
        pausing.reset_for_start(state)
        note_idle_cause(make_schedule(state, hours="22-7"))

        note_idle_cause(make_schedule(state, hours=None))

        assert f"{state} is running" in tapestry("resume", code=1)
        assert "22:00" not in tapestry("pause")
        assert tapestry("resume") == f"resumed: {state}\n"


def test_a_peer_is_off_duty_outside_its_hours(state: Path) -> None:
    assert make_schedule(state, hours="22-7").is_off_duty()


def test_a_pause_puts_a_peer_off_duty_but_a_game_does_not(state: Path) -> None:
    schedule = make_schedule(state, hours="9-17")

    start_a_game(schedule)
    assert schedule.reason_to_idle()
    assert not schedule.is_off_duty()

    pausing.pause(state)
    assert schedule.is_off_duty()


def test_a_peer_is_off_duty_during_a_suspend(state: Path) -> None:
    schedule = make_schedule(state)

    schedule.power._set_transition(SUSPEND)
    assert schedule.is_off_duty()

    schedule.power._set_transition(None)
    assert not schedule.is_off_duty()


def test_resume_does_not_start_a_peer_at_its_data_cap(state: Path) -> None:
    used_up_cap = DataCap(state, monthly_bytes=1000)
    with used_up_cap.counting() as add_traffic:
        add_traffic(900)  # with the protocols' overhead, this is all but 1 % of the cap

    def pause_and_resume(cap: DataCap | None) -> str:
        note_idle_cause(make_schedule(state, cap=cap))
        pausing.pause(state)
        return tapestry("resume")

    with state_folders.lock(state):
        assert f"until {used_up_cap.resume_date()}: the 1.0 kB of --monthly-gb" in pause_and_resume(used_up_cap)
        assert "resumed" in pause_and_resume(DataCap(state, monthly_bytes=2000))
        assert "resumed" in pause_and_resume(cap=None)


@pytest.mark.parametrize(("disturb", "cause"), [(unplug_the_laptop, "on battery"), (start_a_game, "uses the GPU")])
def test_resume_reports_that_a_game_or_the_battery_still_pauses_the_peer(
    state: Path, disturb: Callable[[Schedule], None], cause: str
) -> None:
    with state_folders.lock(state):
        pausing.pause(state)
        schedule = make_schedule(state)
        disturb(schedule)
        assert note_idle_cause(schedule).startswith("paused")

        # The first command ends the pause, and the second finds none to end.
        assert cause in tapestry("resume")
        assert cause in tapestry("resume", code=1)


def run_suggested_command(message: str) -> str:
    """Run the first command that a message has in backticks, and return its output."""
    command = message.split("`")[1]
    return tapestry(*shlex.split(command.removeprefix("tapestry ")))


def test_suggested_commands_reach_a_peer_with_a_custom_state_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = tmp_path / "my disk"
    monkeypatch.chdir(tmp_path)
    hint = how_to_stop(Path("my disk"))
    monkeypatch.chdir("/")  # the user follows the hint in another terminal

    with state_folders.lock(state):
        pausing.reset_for_start(state)

        output_of_pause = run_suggested_command(hint)
        assert pausing.is_paused(state)

        assert run_suggested_command(output_of_pause).startswith("resumed")
