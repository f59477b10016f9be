"""Tests that a witness, which votes but holds no model, lets two peers survive one death at any moment of a round."""

import pytest

from tests.charters import consortium_charter
from tests.long import lab_after
from tests.simulated.swarm_helpers import finish_and_check, id_of, in_virtual_time, start_swarm, wait_until
from tests.simulation import Simulation

WITNESS = 9
# The victim dies at every third of its next 40 frames. The first five cases span that range, and run in CI.
FATAL_FRAMES = lab_after(5, [1, 10, 19, 28, 37, 4, 13, 22, 31, 7, 16, 25, 34])


async def start_two_peers(*, with_witness: bool) -> Simulation:
    witnesses = (id_of(WITNESS),) if with_witness else ()
    sim = await start_swarm(consortium_charter(2, witnesses=witnesses, ceiling_s=10.0), seed=5)
    if with_witness:
        await sim.start_witness(WITNESS)
    await sim.until_round(2, 0, 1)
    return sim


async def kill_at_frame(sim: Simulation, victim: int, fatal_frame: int) -> None:
    """Wait until a peer sends its `fatal_frame`-th frame from now, and kill it there."""
    sent_frames = 0

    def count_frame(source: str, _target: str) -> None:
        nonlocal sent_frames
        if source == id_of(victim):
            sent_frames += 1
        if sent_frames == fatal_frame:
            sim.network.on_send = None
            sim.kill(victim)

    sim.network.on_send = count_frame
    await wait_until(lambda: not sim.is_alive(victim), every_s=0.01)


@pytest.mark.parametrize(("victim", "survivor"), [(0, 1), (1, 0)])
@pytest.mark.parametrize("fatal_frame", FATAL_FRAMES)
@in_virtual_time
async def test_two_voting_peers_and_a_witness_survive_one_death(victim: int, survivor: int, fatal_frame: int) -> None:
    sim = await start_two_peers(with_witness=True)

    await kill_at_frame(sim, victim, fatal_frame)
    await sim.until_round(sim.committed(survivor) + 3, survivor, within_s=60)
    sim.check()

    await sim.start(victim)
    await sim.until_round(sim.committed(survivor) + 2, victim, survivor, within_s=60)
    await finish_and_check(sim)


@in_virtual_time
async def test_two_voting_peers_without_a_witness_stall_after_one_death() -> None:
    sim = await start_two_peers(with_witness=False)

    sim.kill(1)
    later_round = sim.committed(0) + 2
    with pytest.raises(TimeoutError):
        await sim.until_round(later_round, 0, within_s=120)

    await sim.start(1)
    await sim.until_round(later_round, 0, 1, within_s=60)
    await finish_and_check(sim)


@in_virtual_time
async def test_witness_is_not_needed_by_two_peers_and_votes_again_after_a_restart() -> None:
    sim = await start_two_peers(with_witness=True)
    promises_and_votes = sim.peers[WITNESS].disk.promises

    sim.kill(WITNESS)
    await sim.until_round(sim.committed(0) + 2, 0, 1, within_s=60)
    count_before_restart = len(promises_and_votes)

    await sim.start_witness(WITNESS)
    sim.kill(0)
    await sim.until_round(sim.committed(1) + 2, 1, within_s=60)

    assert len(promises_and_votes) > count_before_restart
    await finish_and_check(sim)
