"""A peer's screen, `status` and `pause` tell the truth about the run: its progress, its pace, and whether it stalls."""

import io
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace
from rich.console import Console, Group

from peers.running import pausing, state_folders
from swarm import events
from swarm.clock import unix_s
from swarm.events.tail import LOG_NAME
from tests.command_line import tapestry
from tests.unit.peers.cli.invoking import run_for_json
from tests.unit.peers.running.recorded_screen import RecordedScreen
from tests.unit.peers.running.samples import NODE_STARTED, OTHER_PEER, THIS_PEER, round_committed

HEALTHY = events.RunProgress(
    round=4, tokens=400_000, planned_tokens=1_000_000, trainers=2, round_s=17, unextended_round_s=17, remaining_s=610
)
PLAN_SPENT = events.RunProgress(round=8, tokens=1000, planned_rounds=8, trainers=3, round_s=5, remaining_s=0)
SPENT_NOTICE = "the plan of 8 rounds is spent, but training goes on until `tapestry run finish --now` ends the run"
STEP = events.TrainingProgress(round=5, step=1, tokens=8, tokens_per_s=7163.0)
UPDATE = events.UpdateReady(round=5, tokens=8, steps=1)
NO_QUORUM = events.QuorumMissing(round=5, present=1, needed=1.5, electors=3, missing=(OTHER_PEER,))


def display(state: Path, *history: events.AnyEvent, seconds_ago: float = 0.0) -> str:
    """Return the live display of a peer whose last events came this long ago."""
    recorded = RecordedScreen(state, is_terminal=True)
    for event in (NODE_STARTED, *history):
        recorded.screen.see(events.Stamped(at=unix_s() - seconds_ago, event=event))
    output = io.StringIO()
    Console(file=output, width=120).print(Group(*recorded.live_display))
    return output.getvalue()


@pytest.fixture(autouse=True)
def frozen_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = unix_s()
    for module in (__name__, "peers.running.screen", "peers.running.status"):
        monkeypatch.setattr(f"{module}.unix_s", lambda: now_s)


def test_screen_shows_the_progress_and_the_time_left(tmp_path: Path) -> None:
    text = display(tmp_path, HEALTHY, STEP, seconds_ago=10).replace("\N{NO-BREAK SPACE}", " ")

    assert "this round: 10 s of about 17 s\n" in text
    assert "━ 40% · 400 k of 1 M tokens · about 10 min left" in " ".join(text.split()).replace("╸", "━")


def test_extended_round_names_both_lengths(tmp_path: Path) -> None:
    text = display(tmp_path, replace(HEALTHY, round_s=100), seconds_ago=60)

    assert "this round: 60 s of about 100 s (faster peers would take 17 s)" in text


def test_round_that_waits_for_this_peers_steps_is_late_but_not_stalled(tmp_path: Path) -> None:
    text = display(tmp_path, HEALTHY, STEP, seconds_ago=100)

    assert "this round is late: 100 s so far, and 17 s were expected" in text


def test_first_round_is_not_late_while_the_trainer_starts(tmp_path: Path) -> None:
    text = display(tmp_path, replace(HEALTHY, round=0, tokens=0, round_s=2), seconds_ago=38)

    assert "this round: 38 s so far\n" in text


def test_time_left_is_not_estimated_from_the_short_first_round(tmp_path: Path) -> None:
    after_one_step = replace(HEALTHY, round=1, tokens=1024, remaining_s=16_600)

    assert "time left not known yet" in display(tmp_path, after_one_step)


@pytest.mark.parametrize(("last_event", "seconds"), [(UPDATE, 100), (NO_QUORUM, 10)], ids=["silence", "known cause"])
def test_stalled_run_shows_no_speed_and_no_time_left(last_event: events.AnyEvent, seconds: int, tmp_path: Path) -> None:
    history = (round_committed(4, THIS_PEER, OTHER_PEER), replace(HEALTHY, trainers=1), STEP, last_event)

    text = display(tmp_path, *history, seconds_ago=seconds)

    assert f"stalled: no round for {seconds} s" in text
    assert "\n1 peer\n" in text
    assert "left" not in text


def test_commit_ends_a_stall_at_once(tmp_path: Path) -> None:
    history = (replace(HEALTHY, waited_s=500), UPDATE, NO_QUORUM, round_committed(5, THIS_PEER))

    assert "this round: 0 s" in display(tmp_path, *history)


def test_resting_run_is_neither_stalled_nor_beyond_its_plan(tmp_path: Path) -> None:
    resting = replace(HEALTHY, tokens=1_000_000, rests_after_plan=True, is_resting=True, trainers=0)

    text = display(tmp_path, resting, seconds_ago=1000)

    assert "100%" in text
    assert "stalled" not in text
    assert "goes on" not in text


def test_servers_are_not_counted_as_peers(tmp_path: Path) -> None:
    with_server = replace(round_committed(1, THIS_PEER, OTHER_PEER), peers=(THIS_PEER, OTHER_PEER, "server"))
    log = RecordedScreen(tmp_path)

    log.see(with_server)

    assert "committed by 2 peers" in log.printed
    assert "\n2 peers\n" in display(tmp_path, with_server, events.BytesOut(round=1, by_kind={}, peers=3))


def test_round_number_does_not_go_back_after_a_record_without_updates(tmp_path: Path) -> None:
    history = (events.RoundEmpty(round=1, attempt=1, peers=()), replace(STEP, round=1))

    assert display(tmp_path, *history).startswith("round 2: training")


def test_time_is_shown_while_the_trainer_starts(tmp_path: Path) -> None:
    text = display(tmp_path, events.StateReady(round=0, digest="", source="disk", bytes_received=0, seconds=0.0))

    assert "the first step is being prepared 0:00:0" in text


def test_spent_plan_stays_on_the_screen_and_is_logged_once(tmp_path: Path) -> None:
    log = RecordedScreen(tmp_path)

    for number in (7, 8, 9):
        log.see(replace(PLAN_SPENT, round=number))

    assert log.printed == f"{SPENT_NOTICE}\n"
    assert SPENT_NOTICE in display(tmp_path, PLAN_SPENT)
    assert "spent" not in display(tmp_path, replace(PLAN_SPENT, round=7))
    assert "spent" not in display(tmp_path, replace(PLAN_SPENT, last_round=10))


@pytest.mark.parametrize(("admission", "is_shown"), [("mixed", False), ("member", True)])
def test_only_members_are_warned_of_a_lone_voter(admission: str, is_shown: bool, tmp_path: Path) -> None:
    log = RecordedScreen(tmp_path)

    log.see(replace(NODE_STARTED, admission=admission))
    log.see(events.VotersChanged(round=1, voters=("server",)))
    log.see(events.VotersChanged(round=2, voters=("server", "ada", "bo")))

    assert ("only one peer votes" in log.printed) == is_shown
    assert ("3 peers vote" in log.printed) == is_shown


@pytest.fixture
def running_state(tmp_path: Path) -> Iterator[Path]:
    with state_folders.lock(tmp_path):
        yield tmp_path


def write_log(state: Path, *history: events.AnyEvent, seconds_ago: float = 0.0) -> None:
    lines = [events.encode_line(unix_s() - seconds_ago, event) for event in (NODE_STARTED, *history)]
    (state / LOG_NAME).write_bytes(b"".join(lines))


def test_status_shows_the_time_left_a_stall_and_a_spent_plan(running_state: Path) -> None:
    write_log(running_state, HEALTHY, seconds_ago=10)
    assert "this round: 10 s of about 17 s; the whole run: about 10 min left" in tapestry("status", running_state)

    write_log(running_state, HEALTHY, UPDATE, seconds_ago=100)
    assert "stalled: no round for 100 s" in tapestry("status", running_state)
    assert run_for_json("status", running_state)["peers"][0]["progress"]["is_stalled"]

    write_log(running_state, PLAN_SPENT)
    assert SPENT_NOTICE in tapestry("status", running_state)


@pytest.mark.parametrize("is_needed", [True, False])
def test_pause_warns_if_the_run_needs_this_peer(
    is_needed: bool, running_state: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_log(running_state, replace(HEALTHY, needed_for="secure sums" if is_needed else ""))
    monkeypatch.setattr(pausing, "is_idle", pausing.is_paused)  # The peer reacts at once.

    output = tapestry("pause", "--state", running_state)

    assert ("the run stalls during this pause, because secure aggregation needs three" in output) == is_needed
    assert pausing.is_paused(running_state)
