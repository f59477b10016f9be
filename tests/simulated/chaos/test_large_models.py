"""Tests that the default deadlines wait for every peer's update, even if sending a model takes minutes.

The deadlines are those that `found` writes. They grow with the model, and adapt to the measured links.
"""

import asyncio

import pytest

from swarm import events
from swarm.charter.manifest import Deadlines
from tests.long import LAB, LONG, lab_after
from tests.simulated.chaos.large_models import PATIENCE_S, LargeModelSimulation
from tests.simulated.swarm_helpers import finish_and_check, id_of, in_virtual_time
from tests.simulation import SimPeer

BILLION = 10**9
SMALLEST_MODEL = BILLION // 4
"""Its parts take longer than a fixed ceiling on a link of 20 Mbit/s. Simulating longer transfers costs more."""
VICTIM = 2
MAX_NOTICE_S = 30.0
"""How soon a silent peer must be given up, for a model of any size."""


@pytest.mark.parametrize(
    ("parameters", "mbit_s", "peers"),
    [
        # CI has the harder case, in which one link is slower.
        pytest.param(BILLION, 100, 4, marks=LAB),
        pytest.param(7 * BILLION, 1000, 4, marks=LAB),
        pytest.param(BILLION, 100, 8, marks=LAB),
        pytest.param(7 * BILLION, 1000, 8, marks=LAB),
    ],
)
@LONG
@in_virtual_time
async def test_every_part_of_every_round_is_counted(parameters: int, mbit_s: int, peers: int) -> None:
    sim = LargeModelSimulation(parameters, mbit_s=mbit_s, peers=peers)
    with sim.real_costs():
        await sim.start_all()
        await sim.until_round(2, within_s=PATIENCE_S)

        # Round 1 comes before any link was measured, and round 2 after it.
        assert not sim.left_out(1)
        assert not sim.left_out(2)
        await finish_and_check(sim)


@LONG
@in_virtual_time
async def test_a_fixed_ceiling_leaves_parts_out() -> None:
    """Shows why deadlines must grow with the model: with those of the first release, much of a round is lost."""
    sim = LargeModelSimulation(BILLION, mbit_s=100, peers=4, deadlines=Deadlines())
    with sim.real_costs():
        await sim.start_all()
        await sim.until_round(1, within_s=PATIENCE_S)

        assert sim.counted_share(1) < 0.8
        await finish_and_check(sim)


@pytest.mark.parametrize(("parameters", "peers"), lab_after(1, [(SMALLEST_MODEL, 3), (BILLION, 4), (BILLION, 8)]))
@LONG
@in_virtual_time
async def test_a_link_that_is_five_times_slower_is_waited_for(parameters: int, peers: int) -> None:
    sim = LargeModelSimulation(parameters, mbit_s=100, peers=peers)
    with sim.real_costs():
        await sim.start_all(slowdowns={VICTIM: 5.0})
        await sim.until_round(2, within_s=PATIENCE_S)

        assert not sim.left_out(1)
        assert not sim.left_out(2)
        await finish_and_check(sim)


async def wait_until_victim_is_given_up(peer: SimPeer) -> float:
    """Return the time at which a peer stops waiting for the victim as an owner of chunks."""
    while True:
        lost_owners = {event.peer for event in peer.events_of(events.PeerLost) if event.role == "owner"}
        if id_of(VICTIM) in lost_owners:
            return asyncio.get_running_loop().time()
        await asyncio.sleep(0.5)


@pytest.mark.parametrize(
    ("fault", "parameters", "mbit_s"),
    [
        ("kill", BILLION, 100),
        ("freeze", BILLION, 100),
        pytest.param("kill", 7 * BILLION, 1000, marks=LAB),
        pytest.param("freeze", 7 * BILLION, 1000, marks=LAB),
    ],
)
@LONG
@in_virtual_time
async def test_a_peer_that_dies_or_hangs_is_noticed_by_its_silence(fault: str, parameters: int, mbit_s: int) -> None:
    sim = LargeModelSimulation(parameters, mbit_s=mbit_s, peers=4)
    with sim.real_costs():
        await sim.start_all()
        await sim.until_reducing(1, for_s=30)

        fault_at_s = asyncio.get_running_loop().time()
        if fault == "kill":
            sim.kill(VICTIM)
        else:
            sim.network.freeze(id_of(VICTIM))
        survivors = [number for number in sim.peers if number != VICTIM]
        noticing = asyncio.gather(*(wait_until_victim_is_given_up(sim.peers[number]) for number in survivors))
        await sim.until_round(1, *survivors, within_s=PATIENCE_S)

        last_noticed_at_s = max(await noticing)
        assert last_noticed_at_s - fault_at_s < MAX_NOTICE_S
        assert sim.left_out(1) <= {VICTIM}
        await finish_and_check(sim)
