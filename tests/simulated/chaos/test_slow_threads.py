"""Tests a fault that strikes while a worker thread is processing a sum.

With two regions, each region's owner of a chunk sums its region's updates, and one of them passes its sum up to the
other. If it loses that other owner, it must fall back to computing the chunk's result itself.
"""

import pytest

from swarm.reduce.owner import Owner
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.simulated.chaos.late_threads import late_threads
from tests.simulated.swarm_helpers import finish_and_check, in_virtual_time
from tests.simulation import REGIONS, Simulation

COUNTRIES = ("DE", "DE", "DE", "JP", "JP", "JP")


def lose_other_region(owner: Owner) -> None:
    """Do what the event loop does when an owner's streams to the other region break."""
    attempt = owner._attempt
    for index in attempt.plan.root.indices - attempt.plan.neighbours(attempt.index):
        attempt.failed.add(index)
        owner.lose(index)


@in_virtual_time
async def test_fallback_owner_computes_the_result_from_the_sum_it_was_closing(monkeypatch: pytest.MonkeyPatch) -> None:
    real_pass_up = Owner._pass_up
    real_compute_result = Owner._compute_result
    struck_sum: tuple[Owner, int] | None = None
    computed_results = list[tuple[Owner, int]]()

    def lose_other_region_while_passing_up(owner: Owner, chunk: int) -> None:
        nonlocal struck_sum
        if struck_sum is None and owner._attempt.roster.round == 2:
            struck_sum = (owner, chunk)
            lose_other_region(owner)
        real_pass_up(owner, chunk)

    def compute_result(owner: Owner, chunk: int) -> None:
        computed_results.append((owner, chunk))
        real_compute_result(owner, chunk)

    monkeypatch.setattr(Owner, "_pass_up", lose_other_region_while_passing_up)
    monkeypatch.setattr(Owner, "_compute_result", compute_result)
    sim = Simulation(
        change_charter(consortium_charter(len(COUNTRIES), chunk_elements=256, regions=REGIONS), reduce={"levels": 2}),
        rounds=3,
    )

    with late_threads(seed=0, max_delay_s=0.001):
        for number, country in enumerate(COUNTRIES):
            await sim.start(number, jurisdiction=country)
        await sim.until_round(3, within_s=300)
        await finish_and_check(sim)

    assert struck_sum is not None
    assert computed_results.count(struck_sum) == 1
