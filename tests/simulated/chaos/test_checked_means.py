"""Tests of checked means: wrong means of a plausible length are caught, and false accusations do no harm."""

from collections.abc import Iterator
from unittest.mock import patch

import numpy as np
import pytest
from msgspec.structs import replace

from benchmarks.memory_network import run_virtual
from benchmarks.shared_work import memoised
from swarm import events
from swarm.chain.committee import barred_owners
from swarm.charter.manifest import Charter, Mean
from swarm.charter.needs import with_needs
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.inspector import Inspector
from swarm.reduce.reduction import Reduction
from tests.faulty_owner import OwnerFault, faulty_owners
from tests.long import LONG
from tests.simulated.chaos.owner_reports import count_owned_chunks, has_warned, refused_owners
from tests.simulated.chaos.victims import victim
from tests.simulated.swarm_helpers import (
    ROUND_S,
    counted_peers,
    finish_and_check,
    round_context,
    run_more_rounds,
    start_timed_run,
)
from tests.simulation import Simulation, make_charter, with_timed_rounds

DISPUTE = "averaged another update"


@pytest.fixture
def fault() -> Iterator[OwnerFault]:
    with memoised(), faulty_owners() as made:
        yield made


def checked(peers: int = 1, kind: str = "committee") -> Charter:
    made = with_timed_rounds(make_charter(peers, ceiling_s=10.0, chunk_elements=256), ROUND_S, kind=kind)
    return with_needs(replace(made, aggregation=Mean(guarded=True, checked=True)))


@LONG
@pytest.mark.parametrize(("leads", "factor"), [(False, -1.0), (True, 0.5)])
def test_wrong_mean_convicts_its_owner_and_never_reaches_the_base(
    leads: bool, factor: float, fault: OwnerFault
) -> None:
    async def step(factor: float) -> np.ndarray:
        sim = await start_timed_run(3, charter=checked())
        number = victim(sim, leads=leads)
        before_N = round_context(sim, 0).head.base_N[:].copy()
        fault.factors[peer := sim.peers[number].id] = factor
        await sim.until_round(4, within_s=ROUND_S + 3)
        step_N = round_context(sim, 0).head.base_N[:] - before_N
        await run_more_rounds(sim, 1)
        if factor != 1:
            assert barred_owners(sim.decided(0, 5).value.service).keys() == {peer}
            assert count_owned_chunks(sim, number) == 0
            assert all(refused_owners(sim, each) == {peer} for each in sim.peers)
            assert counted_peers(sim, 0) == {1, 2, 3}
        await finish_and_check(sim)
        return step_N

    sound_N = run_virtual(step(1.0))
    found_N = run_virtual(step(factor))
    assert np.linalg.norm(found_N - sound_N) < (0.05 if leads else 0.3) * np.linalg.norm(sound_N)


def test_voters_refuse_a_leader_that_proposes_its_negated_result(fault: OwnerFault) -> None:
    async def main() -> None:
        sim = await start_timed_run(3, charter=checked())
        fault.factors[peer := sim.peers[victim(sim, leads=True)].id] = -1.0
        with patch.object(Reduction, "_end_if_leader_is_wrong", lambda _: None):
            await run_more_rounds(sim, 1)
        assert sim.decided(0, 4).roster.ballot.attempt > 1
        refusals = [event for each in sim.peers.values() for event in each.events_of(events.OwnerRefused)]
        assert {event.peer for event in refusals if "proposed" in event.reason} == {peer}
        await finish_and_check(sim)

    run_virtual(main())


def test_an_owner_that_signs_false_products_loses_its_chunks_but_is_not_barred(fault: OwnerFault) -> None:
    products = GuardedSum.products

    async def main() -> None:
        sim = await start_timed_run(3, charter=checked())
        number = victim(sim, leads=False)
        fault.factors[sim.peers[number].id], judge = -1.0, round_context(sim, number).aggregator.judge
        with patch.object(GuardedSum, "products", lambda sums, x: products(sums, -x if sums._judge is judge else x)):
            await run_more_rounds(sim, 1)
            for _ in range(3):
                await run_more_rounds(sim, 1)
                assert count_owned_chunks(sim, number) == 0
        assert all(has_warned(sim, each, DISPUTE) for each in {1, 2, 3} - {number})
        assert set().union(*(refused_owners(sim, each) for each in sim.peers)) == {sim.peers[number].id}
        assert not barred_owners(sim.decided(0, sim.committed(0)).value.service)
        await finish_and_check(sim)

    run_virtual(main())


def test_a_sender_that_accuses_all_owners_costs_them_nothing_and_no_round_waits(fault: OwnerFault) -> None:
    async def main() -> None:
        sim = await start_timed_run(3, charter=checked())
        accuser = sim.peers[number := victim(sim, leads=True) or 1].id

        def accuse(inspector: Inspector, result, *_: object) -> None:
            if inspector.identity.peer_id == accuser:
                inspector.on_disputed(result.made)

        with patch.object(Inspector, "compare", accuse):
            await sim.until_round(8, within_s=5 * ROUND_S + 3)
        assert has_warned(sim, number, DISPUTE)
        assert not any(refused_owners(sim, each) for each in sim.peers)
        assert all(count_owned_chunks(sim, each) for each in sim.peers)
        assert not sim.peers[0].events_of(events.RoundAborted)
        await finish_and_check(sim)

    run_virtual(main())


def test_a_regions_negated_sum_blames_only_its_owner(fault: OwnerFault) -> None:
    async def main() -> None:
        sim = Simulation(checked(4, "majority"))
        for number in range(4):
            await sim.start(number, jurisdiction="JP" if number % 2 else "DE")
        await sim.until_round(2)
        assert not any(refused_owners(sim, each) for each in range(4))
        peer = sim.peers[victim(sim, leads=False)].id
        fault.factors[peer], fault.spoils = -1.0, {"sums"}
        await run_more_rounds(sim, 3)
        assert all(refused_owners(sim, each) == {peer} and not has_warned(sim, each, DISPUTE) for each in range(4))
        await finish_and_check(sim)

    run_virtual(main())
