"""Tests that faulty hardware in a leader or a follower stops nobody: the machine is reported and repairs itself.

A bit may flip in memory, or the processor may miscompute the outer step. Either way, the peer's new state has another
hash than everybody else's. In a timed run, peer 0 is a server that does not train.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace

import pytest

from swarm import events
from swarm.chain.run import Run
from swarm.clock import monotonic_s
from swarm.storage.head import Head, Successor, compute_successor
from swarm.vector.outer import OuterStep
from tests.charters import consortium_charter, open_charter
from tests.long import lab_after
from tests.simulated.swarm_helpers import (
    ROUND_S,
    choose_peer,
    counted_peers,
    finish_and_check,
    flip_bit,
    id_of,
    in_virtual_time,
    round_context,
    run_more_rounds,
    start_swarm,
    start_timed_run,
    swarm_events,
    voting_peers,
)
from tests.simulation import Simulation


def reported_as_faulty(sim: Simulation) -> set[str]:
    return {fault.peer for fault in swarm_events(sim, events.HardwareFault)}


def miscompute_outer_steps(monkeypatch: pytest.MonkeyPatch, sim: Simulation, number: int, *, times: float) -> None:
    """Make a peer's next outer steps come out wrong."""
    remaining = times

    async def compute(
        run: Run, head: Head, results: Sequence[bytes], peers: Sequence[float], step: OuterStep | None
    ) -> Successor:
        nonlocal remaining
        successor = await compute_successor(run, head, results, peers, step)
        if head is not round_context(sim, number).head or remaining == 0:
            return successor
        remaining -= 1
        return replace(successor, state_digest=bytes(32))

    monkeypatch.setattr("swarm.round.replica.compute_successor", compute)


# The first four cases have each pair of values.
@pytest.mark.parametrize(
    ("voters", "role", "hardware"),
    lab_after(
        4,
        [
            (1, "leader", "processor"),
            (1, "follower", "memory"),
            (3, "leader", "memory"),
            (3, "follower", "processor"),
            (1, "leader", "memory"),
            (1, "follower", "processor"),
            (3, "leader", "processor"),
            (3, "follower", "memory"),
        ],
    ),
)
@in_virtual_time
async def test_flipped_bit_is_reported_and_repaired(
    voters: int, role: str, hardware: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # If both trainers are behind NAT, the server votes alone.
    sim = await start_timed_run(trainers=2, behind_nat={1, 2} if voters == 1 else (), rounds=3)
    assert len(voting_peers(sim, 0)) == voters
    faulty = choose_peer(sim, leads=role == "leader")

    if hardware == "memory":
        flip_bit(sim, faulty)
    else:
        miscompute_outer_steps(monkeypatch, sim, faulty, times=1)
    await sim.until_round(5, within_s=3 * ROUND_S)

    assert reported_as_faulty(sim) == {id_of(faulty)}
    (fault,) = sim.peers[faulty].events_of(events.HardwareFault)
    assert fault.is_repaired
    # Only the faulty peer may miss the round of the fault, and nobody misses the next.
    assert counted_peers(sim, 0, round_number=4) >= {1, 2} - {faulty}
    assert counted_peers(sim, 0, round_number=5) == {1, 2}
    await finish_and_check(sim)


@in_virtual_time
async def test_a_leader_that_is_always_wrong_stops_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = await start_timed_run(trainers=3)
    leader = choose_peer(sim, leads=True)
    others = sorted(sim.peers.keys() - {leader})

    miscompute_outer_steps(monkeypatch, sim, leader, times=math.inf)
    await run_more_rounds(sim, 4, *others)

    assert {fault.peer for fault in sim.peers[others[0]].events_of(events.HardwareFault)} == {id_of(leader)}
    await finish_and_check(sim)


@in_virtual_time
async def test_followers_compute_one_outer_step_in_parallel_with_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    step_s = 1.0
    start_times_s: dict[int, list[float]] = defaultdict(list)

    async def compute_slowly(
        run: Run, head: Head, results: Sequence[bytes], peers: Sequence[float], step: OuterStep | None
    ) -> Successor:
        start_times_s[head.round + 1].append(monotonic_s())
        await asyncio.sleep(step_s)
        return await compute_successor(run, head, results, peers, step)

    monkeypatch.setattr("swarm.round.replica.compute_successor", compute_slowly)

    sim = await start_swarm(consortium_charter(3), until_round=4)
    await finish_and_check(sim)

    for round_number in (2, 3):
        times_s = start_times_s[round_number]
        assert len(times_s) == 3, "each peer computes once"
        assert max(times_s) - min(times_s) < step_s, "the last peer begins before the first has finished"


@in_virtual_time
async def test_lone_peer_detects_its_own_miscomputed_outer_step(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = await start_swarm(open_charter(round_s=ROUND_S), until_round=1)

    miscompute_outer_steps(monkeypatch, sim, 0, times=1)
    await run_more_rounds(sim, 2)

    assert reported_as_faulty(sim) == {id_of(0)}
    await finish_and_check(sim)


@in_virtual_time
async def test_a_leader_under_a_released_charter_repairs_its_memory_too() -> None:
    """The charter has no timed rounds and no committee, like those of earlier releases."""
    sim = await start_swarm(consortium_charter(3), until_round=2)
    leader = choose_peer(sim, leads=True)

    flip_bit(sim, leader)
    await run_more_rounds(sim, 2)

    assert reported_as_faulty(sim) == {id_of(leader)}
    await finish_and_check(sim)


@in_virtual_time
async def test_one_faulty_follower_does_not_stop_a_sole_voter(monkeypatch: pytest.MonkeyPatch) -> None:
    voter = 0
    follower = 1
    sim = await start_swarm(open_charter(round_s=ROUND_S))
    await sim.start(follower)
    await sim.until_round(2)

    miscompute_outer_steps(monkeypatch, sim, follower, times=math.inf)
    await run_more_rounds(sim, 2, voter)

    assert sim.committed(voter) >= 4
    await finish_and_check(sim)


@in_virtual_time
async def test_an_idle_server_with_a_flipped_bit_still_lets_a_newcomer_in() -> None:
    sim = await start_timed_run(trainers=1)
    sim.kill(1)
    flip_bit(sim, 0)

    await sim.start(2)
    await run_more_rounds(sim, 2)

    assert reported_as_faulty(sim) == {id_of(0)}
    await finish_and_check(sim)
