"""Tests a consortium whose regions are so large that they split into cohorts, while peers leave and arrive.

`tapestry bench home` simulates large runs too, but none with a majority quorum and many peers in each region.
"""

import asyncio
from statistics import median

import pytest

from benchmarks.memory_network import Link
from benchmarks.shared_work import shared_work
from swarm.reduce import group_tree, input_lists
from swarm.reduce.plan import ReducePlan
from tests.charters import consortium_charter
from tests.long import LAB, LONG
from tests.simulated.swarm_helpers import contributors_by_chunk, finish_and_check, ids_of, in_virtual_time
from tests.simulation import REGIONS, Simulation

MEMBERS = 7
"""An odd number, so that every member has peers in both regions."""
WAN = Link(min_latency_s=0.005, max_latency_s=0.075, bytes_per_s=12.5e6)
ROUNDS = 5
RESTARTED, DEPARTED, DEAD = 1, 2, 3


async def start_in_its_region(sim: Simulation, number: int) -> None:
    region = REGIONS[number % len(REGIONS)]
    await sim.start(number, jurisdiction=region.jurisdictions[0])


async def play_with_churn(sim: Simulation, peers: int) -> None:
    """Play `ROUNDS` rounds, in which a peer crashes and returns, one leaves and is replaced, and one dies."""
    for number in range(peers):
        await start_in_its_region(sim, number)

    await sim.until_round(1)
    await asyncio.sleep(sim.training_s())
    sim.kill(RESTARTED)
    await sim.peers[DEPARTED].engine.leave()
    sim.kill(DEPARTED)

    await sim.until_round(2)
    await start_in_its_region(sim, RESTARTED)
    await start_in_its_region(sim, peers)

    await sim.until_round(3)
    await asyncio.sleep(sim.training_s())
    sim.kill(DEAD)
    await sim.until_round(ROUNDS)


@pytest.mark.parametrize(
    "cohort_peers", [pytest.param(4, marks=LONG), pytest.param(group_tree.MAX_GROUP_PEERS, marks=LAB)]
)
@in_virtual_time
async def test_peers_that_stay_are_counted_under_churn(cohort_peers: int, monkeypatch: pytest.MonkeyPatch) -> None:
    plan_depths: set[int] = set()

    def record_plan(*arguments: object) -> ReducePlan:
        plan = ReducePlan(*arguments)
        plan_depths.add(plan.depth)
        return plan

    monkeypatch.setattr("benchmarks.shared_work.ReducePlan", record_plan)
    monkeypatch.setattr(group_tree, "MAX_GROUP_PEERS", cohort_peers)
    monkeypatch.setattr(input_lists, "MAX_GROUP_PEERS", cohort_peers)
    peers = len(REGIONS) * (cohort_peers + 4)
    charter = consortium_charter(peers, members=MEMBERS, regions=REGIONS, elements=256, chunk_elements=64)
    sim = Simulation(charter, link=WAN)

    with shared_work(sim.run_info):
        await play_with_churn(sim, peers)
        await finish_and_check(sim)

    assert charter.quorum.kind == "majority"
    assert max(plan_depths) == 3, "some round sums over cohorts, then over regions, then over all"

    steady = ids_of(range(peers)) - ids_of([RESTARTED, DEPARTED, DEAD])
    records = [sim.decided(0, number) for number in range(1, ROUNDS + 1)]
    in_rosters = sum(len(steady.intersection(record.roster.peers)) for record in records)
    assert in_rosters >= 0.98 * len(steady) * ROUNDS
    assert ids_of([RESTARTED, peers]) <= set(records[-1].roster.peers)

    # A peer is counted if its update is in every chunk. The worst round is excused, because an owner that dies just
    # before it passes on its region's sum takes one chunk of that whole region with it.
    shares = sorted(len(steady.intersection(*contributors_by_chunk(record))) / len(steady) for record in records)
    assert shares[1] >= 0.95
    assert median(shares) >= 0.98
