"""Tests that only a chunk's owner in a region can speak for that region, however early another peer tries.

In each region, one peer owns a chunk and sums the region's updates of it. It sends that *sum* to the other region's
owner, or, if it has nothing to add, only a request for the result. Here a rogue sends such frames for chunks that it
does not own, before the real owners can.
"""

from collections.abc import Callable

import pytest

from swarm import events
from swarm.net import wire
from swarm.reduce.reduction import Reduction
from swarm.sovereignty.permit import Denied
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.simulated.swarm_helpers import (
    contributors_by_chunk,
    finish_and_check,
    id_of,
    ids_of,
    in_virtual_time,
    swarm_events,
)
from tests.simulation import REGIONS, Simulation

COUNTRIES = ("DE", "DE", "DE", "JP", "JP", "JP")
ROGUE_ID = id_of(5)
ROUNDS = 2

MakeFrame = Callable[[Reduction, int, bytes], wire.Sum | wire.GetReduced]
"""Makes the rogue's frame from its all-reduce, a chunk, and the bitmap of the other peers in its region."""


def forge_sum(reduction: Reduction, chunk: int, neighbours: bytes) -> wire.Sum:
    """Return a sum with the rogue's own numbers, which claims the weight of its neighbours."""
    return reduction.inspector.sign(wire.Sum(chunk, neighbours, memoryview(reduction.delivery.encode_part(chunk))))


def request_result_without_a_sum(reduction: Reduction, chunk: int, neighbours: bytes) -> wire.GetReduced:
    return wire.GetReduced(reduction.roster.round, reduction.roster.ballot, (chunk,))


def neighbours_chunks_by_foreign_owner(reduction: Reduction) -> dict[int, list[int]]:
    """Return the chunks that other peers own in the rogue's region, grouped by their owner in the other region."""
    plan = reduction.plan
    (home,) = (region for region in plan.root.children if reduction.index in region.indices)
    (abroad,) = (region for region in plan.root.children if region is not home)
    chunks_by_owner: dict[int, list[int]] = {}
    for chunk in range(reduction._attempt.run.grid.chunks):
        foreign_owner = plan.owner(abroad, chunk, set())
        if foreign_owner is not None and plan.owner(home, chunk, set()) != reduction.index:
            chunks_by_owner.setdefault(foreign_owner, []).append(chunk)
    return chunks_by_owner


async def speak_for_the_region(reduction: Reduction, make_frame: MakeFrame) -> None:
    roster = reduction.roster
    neighbours = roster.bitmap(reduction.plan.neighbours(reduction.index) - {reduction.index})
    for owner, chunks in neighbours_chunks_by_foreign_owner(reduction).items():
        owner_id = roster.peers[owner]
        stream = await reduction._caller.open_bulk(owner_id, wire.OpenReduce(roster.round, roster.ballot), limit_s=5.0)
        permit = reduction._attempt.request_permit(roster.members_in(neighbours), owner_id)
        assert not isinstance(permit, Denied)
        for chunk in chunks:
            frame = make_frame(reduction, chunk, neighbours)
            await stream.send(frame, permit if isinstance(frame, wire.Sum) else None)


@pytest.mark.parametrize("make_frame", [forge_sum, request_result_without_a_sum])
@in_virtual_time
async def test_early_sum_from_a_non_owner_changes_nothing(
    make_frame: MakeFrame, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_run = Reduction.run
    attacked_rounds = set[int]()

    async def run(reduction: Reduction) -> None:
        roster = reduction.roster
        if roster.peers[reduction.index] == ROGUE_ID and len(roster.peers) == len(COUNTRIES):
            await speak_for_the_region(reduction, make_frame)
            attacked_rounds.add(roster.round)
        await real_run(reduction)

    monkeypatch.setattr(Reduction, "run", run)
    charter = change_charter(
        consortium_charter(len(COUNTRIES), chunk_elements=256, regions=REGIONS, min_contributors=1),
        reduce={"levels": 2},
        aggregation={"guarded": False},  # Guards would already refuse the forged sum for its length.
    )
    sim = Simulation(charter, seed=1, rounds=ROUNDS)

    for number, country in enumerate(COUNTRIES):
        await sim.start(number, jurisdiction=country)
    await sim.until_round(ROUNDS, within_s=120)

    assert len(attacked_rounds) == ROUNDS
    for round_number in attacked_rounds:
        for contributors in contributors_by_chunk(sim.decided(0, round_number)):
            assert contributors == ids_of(sim.peers)
    assert not swarm_events(sim, events.PeerLost)
    await finish_and_check(sim)
