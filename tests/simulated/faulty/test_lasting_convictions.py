"""Tests that a conviction outlasts a restart of the peers' processes, and the founders' restart or rollback."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace

import pytest

from swarm import events
from swarm.chain.committee import barred_owners
from swarm.round.checking.convictions import Convictions
from tests.faulty_owner import faulty_owners
from tests.simulated.faulty.forgeries import check_slowly, forge_subtly, sample_nothing
from tests.simulated.faulty.scenario import OPEN, PLAIN, THREE_MEMBERS, Scenario, running_scenario
from tests.simulated.steering import roll_back
from tests.simulated.swarm_helpers import (
    has_noted,
    in_virtual_time,
    round_context,
    run_more_rounds,
    swarm_events,
    voting_peers,
    wait_until,
)

SMALL_OPEN = replace(OPEN, open_peers=4)


async def restart_peers(scenario: Scenario, numbers: Iterable[int]) -> None:
    """Kill these peers together, so that none can remind another, and start them again on their disks."""
    sim = scenario.sim
    trains = {number: sim.peers[number].trains for number in numbers}
    for number in trains:
        sim.kill(number)
    for number in trains:
        await sim.start(number, trains=trains[number])
    await wait_until(lambda: all(sim.peers[number].engine and sim.peers[number].engine.ctx for number in trains))


@in_virtual_time
async def test_a_forger_gets_no_chunks_from_leaders_that_were_restarted() -> None:
    async with running_scenario(PLAIN) as scenario:
        sim = scenario.sim
        forge_subtly(scenario)
        (await scenario.observe(rounds=1)).assert_convicted()

        await restart_peers(scenario, scenario.honest)
        for number in scenario.honest:
            assert round_context(sim, number).means.suspects.has_convicted(scenario.faulty_id)
        records_before = len(scenario.records())
        await run_more_rounds(sim, 2, *scenario.honest)
        rosters = [record.roster for record in scenario.records()[records_before:]]

    honest_rosters = [roster for roster in rosters if roster.ballot.leader != scenario.faulty_id]
    assert honest_rosters
    for roster in honest_rosters:
        assert scenario.faulty_id in {signed.author for signed in roster.refused}


@pytest.mark.parametrize("is_server_restarted", [False, True])
@in_virtual_time
async def test_an_owner_is_barred_again_after_a_rollback_has_undone_its_bar(is_server_restarted: bool) -> None:
    async with running_scenario(SMALL_OPEN) as scenario:
        sim = scenario.sim

        def is_barred() -> bool:
            return scenario.faulty_id in barred_owners(round_context(sim, 0).voter_set.origin.service)

        with faulty_owners() as fault:
            fault.factors[scenario.faulty_id] = 1000.0
            await wait_until(is_barred)
        await run_more_rounds(sim, 1)
        if is_server_restarted:
            await restart_peers(scenario, scenario.honest)
            await run_more_rounds(sim, 1)

        restart = await roll_back(sim, scenario.first_round - 1, or_earlier=True)
        await run_more_rounds(sim, 1)

        assert restart.round < scenario.first_round
        assert is_barred()


async def prove_without_halting(scenario: Scenario) -> None:
    """Wait until the last honest peer has saved the proof of a committed forgery. Its process then fails to halt."""
    sim = scenario.sim
    unlucky, slow = scenario.honest
    forged = forge_subtly(scenario)
    sample_nothing(scenario, [unlucky])
    check_slowly(scenario, slow)
    first_process = round_context(sim, slow).verifier.convictions

    async def do_nothing(*_: object) -> None:
        return None

    scenario.override(Convictions, "judge", lambda *_: True, do_nothing)
    scenario.override(Convictions, "halt_if_forged", lambda judge, _: judge is first_process, do_nothing)
    await wait_until(sim.peers[slow].store.evidence_names, every_s=0.01)
    assert scenario.records(unlucky)[0].roster.digest in forged
    assert not swarm_events(sim, events.RunHalted)


@in_virtual_time
async def test_a_peer_halts_on_a_forgery_that_it_had_proved_before_its_restart() -> None:
    """It is killed after saving the proof and before halting. Nobody else knows of the forgery."""
    async with running_scenario(THREE_MEMBERS, leads=True) as scenario:
        sim = scenario.sim
        unlucky, slow = scenario.honest
        await prove_without_halting(scenario)

        await restart_peers(scenario, [slow])
        await wait_until(lambda: sim.peers[unlucky].events_of(events.RunHalted))

    for number in scenario.honest:
        assert [halt.round for halt in sim.peers[number].events_of(events.RunHalted)] == [scenario.first_round]


@in_virtual_time
async def test_a_restarted_peer_halts_on_its_own_proof_although_the_forger_has_lost_its_vote() -> None:
    async with running_scenario(THREE_MEMBERS, leads=True) as scenario:
        sim = scenario.sim
        unlucky, slow = scenario.honest
        newcomers = {3, 4}
        await prove_without_halting(scenario)
        sim.kill(slow)

        sample_nothing(scenario, newcomers)
        for number in newcomers:
            await sim.start(number)
        await wait_until(lambda: newcomers <= voting_peers(sim, unlucky))
        sim.kill(scenario.faulty)
        await wait_until(lambda: scenario.faulty not in voting_peers(sim, unlucky))

        await sim.start(slow)
        await wait_until(lambda: sim.peers[slow].engine and sim.peers[slow].engine.ctx)
        await asyncio.sleep(1.0)

    assert [halt.round for halt in sim.peers[slow].events_of(events.RunHalted)] == [scenario.first_round]


@in_virtual_time
async def test_a_peer_with_damaged_convictions_warns_and_takes_part() -> None:
    async with running_scenario(PLAIN) as scenario:
        await scenario.sim.peers[0].store.save_convictions(b"damaged")

        await restart_peers(scenario, [0])
        await run_more_rounds(scenario.sim, 1)

    assert has_noted(scenario.sim, 0, "convictions in the state folder cannot be read")
