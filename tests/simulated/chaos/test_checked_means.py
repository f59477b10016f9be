"""Tests of checked means, which catch a wrong mean even if its length is plausible.

With each mean, a chunk's owner signs the inner products of that mean with the updates in it. If these show that the
mean disagrees with its updates, they are proof, and a record *bars* the owner from owning chunks. Each sender also
recomputes its own product, and *disputes* a false one. A dispute proves nothing, so false ones must do no harm.

In a timed run, peer 0 is a server that does not train, and the fault begins after round 3.
"""

from functools import cache
from unittest.mock import patch

import numpy as np
import pytest

from benchmarks.memory_network import run_virtual
from swarm import events
from swarm.chain.committee import barred_owners
from swarm.charter.manifest import Charter, Mean
from swarm.charter.needs import with_needs
from swarm.legacy.checked_means import ProductInspector
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.reduction import Reduction
from tests.faulty_owner import OwnerFault
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter, with_timed_rounds
from tests.long import LONG
from tests.simulated.chaos.owner_reports import count_owned_chunks, has_warned, refused_owners
from tests.simulated.swarm_helpers import (
    ROUND_S,
    choose_peer,
    counted_peers,
    finish_and_check,
    id_of,
    in_virtual_time,
    round_context,
    run_more_rounds,
    start_timed_run,
    swarm_events,
)
from tests.simulation import Simulation

TRAINERS = {1, 2, 3}
DISPUTE_WARNING = "averaged another update"


def checked_charter(genesis_peers: int = 1, quorum: str = "committee") -> Charter:
    charter = with_timed_rounds(legacy_charter(genesis_peers, ceiling_s=10.0, chunk_elements=256), ROUND_S, kind=quorum)
    return with_needs(change_charter(charter, aggregation=Mean(guarded=True, checked=True)))


async def start_checked_run() -> Simulation:
    return await start_timed_run(trainers=len(TRAINERS), charter=checked_charter(), rounds=3)


async def measure_step_of_round_4(sim: Simulation) -> np.ndarray:
    """Run round 4, and return how it has moved the base."""
    before_N = round_context(sim, 0).head.base_N[:].copy()
    await sim.until_round(4, within_s=ROUND_S + 3)
    return round_context(sim, 0).head.base_N[:] - before_N


@cache
def sound_step_of_round_4() -> np.ndarray:
    async def run_without_fault() -> np.ndarray:
        sim = await start_checked_run()
        step_N = await measure_step_of_round_4(sim)
        await finish_and_check(sim)
        return step_N

    return run_virtual(run_without_fault())


@LONG
@pytest.mark.parametrize(
    ("leads", "factor", "tolerance"),
    [pytest.param(False, -1.0, 0.3, id="a follower negates"), pytest.param(True, 0.5, 0.05, id="the leader halves")],
)
def test_wrong_mean_convicts_its_owner_and_never_reaches_the_base(
    leads: bool, factor: float, tolerance: float, owner_fault: OwnerFault
) -> None:
    async def run_with_fault() -> np.ndarray:
        sim = await start_checked_run()
        faulty = choose_peer(sim, leads=leads)
        owner_fault.factors[id_of(faulty)] = factor

        step_N = await measure_step_of_round_4(sim)
        await run_more_rounds(sim, 1)

        assert barred_owners(sim.decided(0, 5).value.service).keys() == {id_of(faulty)}
        assert count_owned_chunks(sim, faulty) == 0
        for number in sim.peers:
            assert refused_owners(sim, number) == {id_of(faulty)}
        assert counted_peers(sim, 0) == TRAINERS
        await finish_and_check(sim)
        return step_N

    sound_step_N = sound_step_of_round_4()
    step_N = run_virtual(run_with_fault())
    assert np.linalg.norm(step_N - sound_step_N) < tolerance * np.linalg.norm(sound_step_N)


@in_virtual_time
async def test_voters_refuse_a_leader_that_proposes_its_negated_result(owner_fault: OwnerFault) -> None:
    sim = await start_checked_run()
    leader_id = id_of(choose_peer(sim, leads=True))
    owner_fault.factors[leader_id] = -1.0

    # Peers would normally end the attempt before the vote, as soon as they see the leader's wrong result.
    with patch.object(Reduction, "_end_if_leader_is_wrong", lambda _: None):
        await run_more_rounds(sim, 1)

    assert sim.decided(0, 4).roster.ballot.attempt > 1
    refusals = swarm_events(sim, events.OwnerRefused)
    assert {refusal.peer for refusal in refusals if "proposed" in refusal.reason} == {leader_id}
    await finish_and_check(sim)


@in_virtual_time
async def test_an_owner_that_signs_false_products_loses_its_chunks_but_is_not_barred(owner_fault: OwnerFault) -> None:
    sim = await start_checked_run()
    faulty = choose_peer(sim, leads=False)
    owner_fault.factors[id_of(faulty)] = -1.0
    faulty_judge = round_context(sim, faulty).aggregator.judge
    real_products = GuardedSum.products

    def hide_negation(guarded_sum: GuardedSum, mean_n: np.ndarray) -> object:
        """Let the faulty owner sign the products that its true mean would have had."""
        is_faulty = guarded_sum._judge is faulty_judge
        return real_products(guarded_sum, -mean_n if is_faulty else mean_n)

    with patch.object(GuardedSum, "products", hide_negation):
        await run_more_rounds(sim, 1)
        for _ in range(3):
            await run_more_rounds(sim, 1)
            assert count_owned_chunks(sim, faulty) == 0

    for sender in TRAINERS - {faulty}:
        assert has_warned(sim, sender, DISPUTE_WARNING)
    assert {refusal.peer for refusal in swarm_events(sim, events.OwnerRefused)} == {id_of(faulty)}
    assert not barred_owners(sim.decided(0, sim.committed(0)).value.service)
    await finish_and_check(sim)


@in_virtual_time
async def test_a_sender_that_accuses_all_owners_costs_them_nothing_and_no_round_waits() -> None:
    sim = await start_checked_run()
    leader = choose_peer(sim, leads=True)
    accuser = leader if leader in TRAINERS else 1

    def dispute_every_result(inspector: ProductInspector, result, *_: object) -> None:
        if inspector.identity.peer_id == id_of(accuser):
            inspector.on_disputed(result.made)

    with patch.object(ProductInspector, "compare", dispute_every_result):
        await sim.until_round(8, within_s=5 * ROUND_S + 3)

    assert has_warned(sim, accuser, DISPUTE_WARNING)
    for number in sim.peers:
        assert not refused_owners(sim, number)
        assert count_owned_chunks(sim, number) > 0
    assert not sim.peers[0].events_of(events.RoundAborted)
    await finish_and_check(sim)


@in_virtual_time
async def test_a_regions_negated_sum_blames_only_its_owner(owner_fault: OwnerFault) -> None:
    """The final owner merges the regions' sums, and must not be blamed if one of them is wrong."""
    sim = Simulation(checked_charter(genesis_peers=4, quorum="majority"))
    for number in range(4):
        await sim.start(number, jurisdiction="JP" if number % 2 else "DE")
    await sim.until_round(2)
    assert not swarm_events(sim, events.OwnerRefused)

    faulty_id = id_of(choose_peer(sim, leads=False))
    owner_fault.factors[faulty_id] = -1.0
    owner_fault.spoils = {"sums"}
    await run_more_rounds(sim, 2)

    for number in sim.peers:
        assert refused_owners(sim, number) == {faulty_id}
        assert not has_warned(sim, number, DISPUTE_WARNING)
    await finish_and_check(sim)
