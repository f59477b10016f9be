"""Tests that a halted peer takes no part in rounds, even if it is started again, until people end its halt."""

import asyncio

from swarm import events
from tests.simulated.chaos import invariants
from tests.simulated.steering import roll_back
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    in_virtual_time,
    round_context,
    run_more_rounds,
    start_timed_run,
    wait_until,
)


@in_virtual_time
async def test_a_halted_voter_stays_out_of_rounds_until_its_operator_moves_the_evidence_away() -> None:
    sim = await start_timed_run(trainers=2, rounds=2)
    peer = sim.peers[1]
    await wait_until(lambda: round_context(sim, 1).is_in_group, every_s=0.001)

    await round_context(sim, 1).replica.halt("mean", b"proof", "a mean is forged")
    last_round = sim.committed(1)
    promises = list(peer.disk.promises)
    await run_more_rounds(sim, 2, 0, 2)
    assert not sim.trainers[1].is_at_work
    sim.kill(1)
    await sim.start(1)
    await run_more_rounds(sim, 2, 0, 2)

    halted = events.RunHalted(round=last_round + 1, reason="a mean is forged", evidence="mean")
    assert peer.events_of(events.RunHalted) == [halted, halted]
    assert round_context(sim, 0).peer.announced()[peer.id].phase == "halted"
    assert peer.store.load_record(last_round + 1) is None
    assert peer.disk.promises == promises

    peer.store.remove_evidence("mean")
    await wait_until(lambda: 1 in counted_peers(sim, 0))
    assert len(peer.events_of(events.HaltEnded)) == 1
    await finish_and_check(sim)


@in_virtual_time
async def test_a_rollback_ends_the_halt_of_all_peers() -> None:
    sim = await start_timed_run(trainers=2)
    for number in sim.peers:
        await round_context(sim, number).replica.halt("mean", b"proof", "a mean is forged", round_number=3)
    await asyncio.sleep(3 * ROUND_S)
    assert {sim.committed(number) for number in sim.peers} == {3}

    await roll_back(sim, 2)

    await wait_until(lambda: counted_peers(sim, 0) == {1, 2} and sim.committed(0) > 3)
    for peer in sim.peers.values():
        assert peer.events_of(events.HaltEnded) == [events.HaltEnded(reason="the founders have restarted the run")]
        assert peer.store.load_evidence("mean") == b"proof"
    await sim.finish()
    invariants.check_bugs(sim)
    invariants.check_records(sim)
