"""Tests that a secure sum in groups loses neither updates nor time to a peer that drops out before the list.

The schedules of `grouped.py` strike in all phases, but demand only that the run recovers.
"""

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from swarm.charter.manifest import MEASURED_DEADLINES
from swarm.charter.needs import with_needs
from swarm.identity.peer_id import PeerId
from swarm.reduce.secure.driver import Statement
from swarm.reduce.secure.sums import MaskedLane
from tests.governing import change_charter
from tests.simulated.chaos.grouped_runs import (
    FAULTY_ROUND,
    ONE_GROUP,
    TWO_GROUPS,
    GroupedRun,
    do_nothing,
    grouped_charter,
)
from tests.simulated.chaos.secure_phases import Ambush, CuttableNetwork, Phase, Role, Victim
from tests.simulated.swarm_helpers import id_of, ids_of, in_virtual_time, number_of, round_context
from tests.simulation import Simulation

PROMPT_S = 15.0
"""Enough for a round in which a peer has to be probed. The owners' last deadline is more than twice as long."""


def catch(run: GroupedRun, phase: Phase, role: Role, strike: Callable[[Victim], None]) -> asyncio.Future[Victim]:
    """Strike the first peer with this role in this phase, and return it in a future."""
    caught: asyncio.Future[Victim] = asyncio.get_running_loop().create_future()

    def strike_and_note(victim: Victim) -> None:
        strike(victim)
        caught.set_result(victim)

    ambush = Ambush(phase, {role}, strike_and_note)

    def on_frame(source: PeerId, target: PeerId, frame: bytes) -> None:
        run.tap.on_frame(source, target, frame)
        ambush.on_frame(run.sim, source, target, frame)

    run.sim.network.on_frame = on_frame
    return caught


def all_but(sim: Simulation, victim: int) -> list[int]:
    return [number for number in sim.peers if number != victim]


@in_virtual_time
async def test_an_owner_that_is_cut_off_from_its_coordinator_delays_no_group(monkeypatch: pytest.MonkeyPatch) -> None:
    charter = change_charter(grouped_charter(*TWO_GROUPS), deadlines={"slowest_bps": MEASURED_DEADLINES.slowest_bps})
    run = GroupedRun(monkeypatch, with_needs(charter), rounds=FAULTY_ROUND)
    network = CuttableNetwork(seed=5)
    run.sim.network = network
    await run.start()

    def cut(coordinator: Victim) -> None:
        network.cut(id_of(coordinator.number), id_of(coordinator.recipient))

    coordinator = await catch(run, Phase.AMONG_PARTS, Role.COORDINATOR, cut)
    survivors = all_but(run.sim, coordinator.recipient)
    await run.sim.until_round(FAULTY_ROUND, *survivors, within_s=PROMPT_S)
    await run.finish(*survivors)

    assert run.attempts() == 1
    assert set(run.contributors()) == {frozenset(ids_of(survivors))}
    assert [event.code for event in run.failures()] == ["dropped_out"]


@in_virtual_time
async def test_a_coordinator_that_never_decides_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    run = GroupedRun(monkeypatch, grouped_charter(*TWO_GROUPS), rounds=FAULTY_ROUND)
    await run.start()
    caught = catch(run, Phase.BEFORE_PARTS, Role.COORDINATOR, lambda victim: None)
    real_send = MaskedLane._send_statement

    def send(lane: MaskedLane, statement: Statement) -> Awaitable[None]:
        driver = lane._driver
        is_mute = caught.done() and number_of(run.sim, driver.roster.peers[driver.index]) == caught.result().number
        return do_nothing() if is_mute else real_send(lane, statement)

    monkeypatch.setattr(MaskedLane, "_send_statement", send)
    coordinator = (await caught).number
    survivors = all_but(run.sim, coordinator)
    await run.finish(*survivors)

    assert run.attempts() == 1
    everyone_else = frozenset(ids_of(survivors))
    roster = run.sim.decided(run.leader, FAULTY_ROUND).roster
    ctx = round_context(run.sim, run.leader)
    own_chunks = ctx.aggregator.make_plan(ctx.run, roster).owned(roster.index[id_of(coordinator)])
    for chunk, contributors in enumerate(run.contributors()):
        # If it sees its sum fail before it hears that it is dropped, it closes its own chunks without its group.
        lacks_its_group = chunk in own_chunks and contributors == everyone_else - run.group_of(coordinator)
        assert contributors == everyone_else or lacks_its_group


@in_virtual_time
async def test_after_a_leaders_death_no_other_member_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    run = GroupedRun(monkeypatch, grouped_charter(*ONE_GROUP), rounds=FAULTY_ROUND)
    await run.start()

    leader = await catch(run, Phase.AMONG_PARTS, Role.LEADER, lambda victim: run.sim.kill(victim.number))
    survivors = all_but(run.sim, leader.number)
    run.leader = survivors[0]
    await run.finish(*survivors)

    assert set(run.contributors()) == {frozenset(ids_of(survivors))}
