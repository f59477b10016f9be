"""Tests of a consortium whose members stop their peers, as for the night: who keeps a vote, and how the others wait."""

import asyncio
from collections.abc import Iterable
from pathlib import Path

import pytest

from swarm import events
from swarm.charter.manifest import Charter
from swarm.node import proposals
from swarm.node.reporting.progress import ProgressReporter
from swarm.telemetry.waiting import describe_pause
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.features.helpers import ONE_CHUNK, SHORT_ROUND_S
from tests.simulated.swarm_helpers import (
    counted_peers,
    finish_and_check,
    has_noted,
    in_virtual_time,
    round_context,
    start_peers,
    start_swarm,
    swarm_events,
    voting_peers,
    wait_until,
)
from tests.simulation import Simulation
from tests.unit.peers.running.recorded_screen import RecordedScreen

TOO_FEW_TRAIN = "but too few train"
SETTLED_S = 45.0
"""After this long, a crashed peer's announcement has expired, and the attempts that counted on it have failed."""


def charter_of(members: int, round_s: float | None = SHORT_ROUND_S, *, is_secure: bool = False) -> Charter:
    return consortium_charter(
        members, members=members, round_s=round_s, is_secure=is_secure, elements=ONE_CHUNK, ceiling_s=10.0
    )


async def assert_no_attempts(sim: Simulation, numbers: Iterable[int]) -> None:
    """Assert that these peers begin no attempt for several times the longest deadline."""
    attempts = swarm_events(sim, events.AttemptStarted, numbers)
    await asyncio.sleep(40.0)
    assert swarm_events(sim, events.AttemptStarted, numbers) == attempts


async def until_counted(sim: Simulation, numbers: set[int]) -> None:
    """Wait for a new round that counts the updates of exactly these peers."""
    observer = min(numbers)
    last_round = sim.committed(observer)
    await wait_until(lambda: sim.committed(observer) > last_round and counted_peers(sim, observer) == numbers)


# --- too few trainers -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("round_s", [SHORT_ROUND_S, None], ids=["timed", "untimed"])
@in_virtual_time
async def test_lone_trainer_waits_until_a_stopped_member_returns(round_s: float | None) -> None:
    sim = await start_swarm(charter_of(3, round_s), until_round=1)
    await say_goodbye(sim, 1)
    await say_goodbye(sim, 2)

    await wait_until(lambda: has_noted(sim, 0, TOO_FEW_TRAIN))
    await assert_no_attempts(sim, [0])
    assert has_noted(sim, 0, "needs the updates of 2 members")

    await sim.start(2)
    await until_counted(sim, {0, 2})
    await finish_and_check(sim)


@in_virtual_time
async def test_lone_trainer_waits_beside_servers_and_a_crashed_member() -> None:
    sim = Simulation(charter_of(4))
    for number in range(4):
        await sim.start(number, trains=number < 2)
    await sim.until_round(1)
    sim.kill(1)

    await asyncio.sleep(SETTLED_S)
    await assert_no_attempts(sim, [0, 2, 3])
    assert has_noted(sim, 0, TOO_FEW_TRAIN)

    await sim.start(1)
    await until_counted(sim, {0, 1})
    await finish_and_check(sim)


@in_virtual_time
async def test_two_members_wait_for_the_third_of_a_secure_sum() -> None:
    sim = await start_swarm(charter_of(3, None, is_secure=True), until_round=1)
    await say_goodbye(sim, 2)

    await wait_until(lambda: has_noted(sim, 0, f"secure aggregation needs three members, {TOO_FEW_TRAIN}"))
    await assert_no_attempts(sim, [0, 1])

    await sim.start(2)
    await until_counted(sim, {0, 1, 2})
    await finish_and_check(sim)


@in_virtual_time
async def test_trainer_with_a_wrong_clock_counts_although_nobody_sees_its_announcements() -> None:
    sim = Simulation(charter_of(4))
    for number in range(4):
        await sim.start(number, trains=number < 2, skew_s=5 * 3600.0 if number == 1 else 0.0)

    await sim.until_round(3)

    assert counted_peers(sim, 0) == {0, 1}
    assert not has_noted(sim, 0, TOO_FEW_TRAIN)
    await finish_and_check(sim)


# --- votes ------------------------------------------------------------------------------------------------------------


@in_virtual_time
async def test_stopped_member_keeps_its_vote_only_while_the_run_needs_it() -> None:
    sim = await start_swarm(charter_of(5), until_round=1)

    await say_goodbye(sim, 4)
    assert voting_peers(sim, 0) == {0, 1, 2, 3}
    assert has_noted(sim, 4, "other peers vote from now on")

    await say_goodbye(sim, 3)
    await until_counted(sim, {0, 1, 2})
    assert voting_peers(sim, 0) == {0, 1, 2, 3}
    assert round_context(sim, 0).voter_set.faults == 1
    assert has_noted(sim, 3, "rounds continue while 3 of the 4 votes are online")

    await sim.start(4)
    await until_counted(sim, {0, 1, 2, 4})
    assert voting_peers(sim, 0) == {0, 1, 2, 4}
    await finish_and_check(sim)


@in_virtual_time
async def test_voters_that_tolerate_no_fault_hand_over_so_that_any_member_can_resume_the_run() -> None:
    """Three of the four members vote, as after `run recover`."""
    charter = consortium_charter(3, members=4, round_s=SHORT_ROUND_S, elements=ONE_CHUNK, ceiling_s=10.0)
    sim = await start_swarm(change_charter(charter, quorum={"faults": 1}), until_round=1)

    await say_goodbye(sim, 2)
    await say_goodbye(sim, 1)
    assert voting_peers(sim, 0) == {0}

    await sim.start(3)
    await until_counted(sim, {0, 3})
    await finish_and_check(sim)


@in_virtual_time
async def test_screen_names_the_recovery_when_clean_stops_leave_a_secure_run_without_a_quorum(tmp_path: Path) -> None:
    sim = await start_swarm(charter_of(4, None, is_secure=True), until_round=1)
    engine = sim.peers[0].engine
    assert engine is not None
    engine.background_tasks.append(
        asyncio.create_task(proposals.keep_sharing(engine, proposals.open_board(engine, None)))
    )

    await say_goodbye(sim, 3)
    await say_goodbye(sim, 2)
    await asyncio.sleep(SETTLED_S)

    screen = RecordedScreen(tmp_path)
    screen.see(sim.peers[0].events_of(events.MembersAwaited)[-1])
    assert "Waiting for m2, m3: too few members with a vote are online" in screen.printed
    assert "`tapestry run recover`" in screen.printed

    await sim.start(2)
    await until_counted(sim, {0, 1, 2})
    await finish_and_check(sim)


@in_virtual_time
async def test_four_members_stop_for_the_night_and_resume_when_three_are_back() -> None:
    sim = await start_swarm(charter_of(4), until_round=1)
    engine = sim.peers[0].engine
    assert engine is not None
    engine.background_tasks += [
        asyncio.create_task(proposals.keep_sharing(engine, proposals.open_board(engine, None))),
        asyncio.create_task(ProgressReporter(engine).keep_reporting()),
    ]

    await say_goodbye(sim, 3)
    await until_counted(sim, {0, 1, 2})
    await wait_until(lambda: sim.peers[0].events_of(events.RunProgress)[-1].needed_for == "quorum")

    await say_goodbye(sim, 2)
    assert has_noted(sim, 2, "rounds pause, and resume by themselves when 3 of the 4 votes are online")
    await asyncio.sleep(SETTLED_S)
    await assert_no_attempts(sim, [0, 1])
    pause = describe_pause(sim.peers[0].events_of(events.MembersAwaited)[-1])
    assert pause.startswith("Waiting for m2, m3: too few members with a vote are online")

    async with asyncio.timeout(SHORT_ROUND_S):  # No record can come, so there is nothing to wait for.
        await say_goodbye(sim, 1)
    await assert_no_attempts(sim, [0])

    await start_peers(sim, (2, 3))
    await until_counted(sim, {0, 2, 3})
    assert voting_peers(sim, 0) == {0, 1, 2, 3}
    await wait_until(lambda: not sim.peers[0].events_of(events.MembersAwaited)[-1].pauses)
    await finish_and_check(sim)
