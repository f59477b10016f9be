"""Situations in which random schedules have found bugs. They are set up directly, since seeds change their meaning."""

import pytest

from benchmarks.memory_network import Link
from swarm.charter.needs import with_needs
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.simulated.swarm_helpers import (
    counted_peers,
    finish_and_check,
    frame_kind,
    id_of,
    in_virtual_time,
    refusal_reasons,
    start_peers,
    wait_until,
)
from tests.simulation import Simulation

WITNESS = 9


@pytest.mark.parametrize("waits", [True, False], ids=["with pauses", "back to back"])
@in_virtual_time
async def test_distant_newcomer_catches_up_with_a_fast_lone_voter(waits: bool) -> None:
    charter = change_charter(legacy_charter(1, elements=512, ceiling_s=10.0), training={"waits": waits})
    sim = Simulation(with_needs(charter), link=Link(min_latency_s=0.04, max_latency_s=0.15))
    sim.trainers_overlap_rounds = not waits
    sim.training_s = lambda: sim.random.uniform(0.3, 1.0)
    await sim.start(0)
    await sim.until_round(3)

    await sim.start(1)

    await wait_until(lambda: counted_peers(sim, 0) == {0, 1})
    await finish_and_check(sim)


@in_virtual_time
async def test_sum_of_an_undialable_peer_counts_if_it_is_alone_in_its_region() -> None:
    sim = Simulation(legacy_charter(3))
    await start_peers(sim, [0, 1])
    await sim.start(2, dialable=False, jurisdiction="JP")

    await sim.until_round(2)

    assert counted_peers(sim, 0, 2) == {0, 1, 2}
    assert not refusal_reasons(sim)
    await finish_and_check(sim)


@in_virtual_time
async def test_witness_gets_one_vote_for_a_value_that_is_proposed_again_among_more_voters_than_its_roster() -> None:
    sim = Simulation(consortium_charter(2, witnesses=(id_of(WITNESS),), ceiling_s=5.0))
    requests: list[wire.AskVote] = []

    def kill_first_leader(_source: PeerId, _target: PeerId, frame: bytes) -> None:
        if frame_kind(frame) == "AskVote":
            requests.append(wire.decode(frame, wire.AskVote))
            if len(requests) == 1:
                sim.kill(0)

    sim.network.on_frame = kill_first_leader
    await sim.start_witness(WITNESS)
    await sim.start(0)
    await wait_until(lambda: requests)

    await start_peers(sim, [0, 1])
    await sim.until_round(1)

    assert counted_peers(sim, 1, 1) == {0}
    assert len(requests[1].votes) == 1
    assert not refusal_reasons(sim)
    await finish_and_check(sim)
