"""The phases of startup add up to its duration, and are reported once, at the first commit that counts this peer."""

import pytest

from swarm import events
from swarm.node.lifecycle.startup import Startup
from tests.manual_clock import ManualClock

ME = "me"
OTHER = "other"


def make_commit(round_number: int, contributors: tuple[str, ...]) -> events.RoundCommitted:
    return events.RoundCommitted(
        round=round_number,
        attempt=1,
        peers=(ME, OTHER),
        contributors=contributors,
        voters=2,
        state_digest="",
        seconds=1.0,
    )


def make_update(round_number: int) -> events.UpdateReady:
    return events.UpdateReady(round=round_number, tokens=1, loss=1.0, steps=1)


EVENTS_BEFORE_BEING_COUNTED = [
    events.CharterReady(path="", run_id="", parameters=1, trust="pinned"),
    events.NodeStarted(
        peer=ME, run_id="", region="", member="", address="", min_contributors=1, electors=1, witnesses=0, admission=""
    ),
    events.StateReady(round=4, digest="", source="download", bytes_received=1, seconds=1.0),
    events.TrainerReady(isolation="", detail=""),
    make_update(5),
    make_commit(5, contributors=(OTHER,)),
    make_update(6),
]


def test_the_parts_add_up_to_the_time_until_the_first_counted_contribution() -> None:
    clock = ManualClock(3.0)
    startup = Startup(began_s=0.0, clock=clock)
    startup.trainer_imports_s = 5.5
    clock.now_s += 1.0
    startup.reached()

    # Each event comes one second after the last.
    for event in EVENTS_BEFORE_BEING_COUNTED:
        clock.now_s += 1.0
        assert startup.see(event) is None
    clock.now_s += 1.0
    report = startup.see(make_commit(6, contributors=(OTHER, ME)))

    assert report is not None
    expected_phases_s = {
        "imports_s": 3.0,  # until `Startup` is made
        "daemon_s": 1.0,  # until `reached`
        "charter_s": 1.0,
        "directory_s": 1.0,
        "state_s": 1.0,
        "steps_s": 2.0,  # until the first update
        "round_s": 3.0,  # including the round that was committed without this peer
    }
    assert {name: getattr(report, name) for name in expected_phases_s} == expected_phases_s
    assert report.seconds == pytest.approx(sum(expected_phases_s.values()))
    assert report.round == 6
    assert report.trainer_imports_s == 5.5

    clock.now_s += 1.0
    assert startup.see(make_commit(7, contributors=(ME,))) is None
