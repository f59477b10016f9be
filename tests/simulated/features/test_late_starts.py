"""Tests that a round of inner steps waits for a trainer whose slow link has made it begin those steps late.

A voter fetches the inputs of some means to verify them. The others commit and train on meanwhile, if they are a quorum.
"""

import pytest

from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.simulated.swarm_helpers import contributors_by_chunk, finish_and_check, id_of, in_virtual_time, start_peers
from tests.simulation import Simulation

PEERS = 3
SLOWEST_BPS = 1600
"""The charter's slowest link, which takes about 15 s for the simulated vector."""
TRAINING_S = 5.0


@pytest.mark.parametrize("slow_peer", [1, 2])
@in_virtual_time
async def test_trainer_that_begins_late_because_of_its_link_is_counted(slow_peer: int) -> None:
    sim = Simulation(change_charter(consortium_charter(PEERS), deadlines={"slowest_bps": SLOWEST_BPS}))
    sim.training_s = lambda: TRAINING_S
    sim.network.limit_link(id_of(slow_peer), bytes_per_s=2 * SLOWEST_BPS / 8)
    await start_peers(sim, range(PEERS))

    await sim.until_round(3)

    for round_number in (2, 3):
        assert all(len(counted) == PEERS for counted in contributors_by_chunk(sim.decided(0, round_number)))
    await finish_and_check(sim)
