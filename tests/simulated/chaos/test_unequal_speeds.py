"""Tests of peers that need very different times for their updates, in rounds that end after a number of steps.

A leader waits for slow peers until its deadline, which is at most the charter's `ceiling_s`. An update that misses its
round is *late*. Its peer keeps it in its *residual*, which it adds to the next update.
"""

import asyncio
from collections.abc import Callable
from itertools import chain, repeat
from typing import Literal

import numpy as np
import pytest

from swarm import events
from swarm.charter.manifest import Admission, Charter, Quorum
from swarm.node.training.updates import UpdateTracker
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.legacy_charters import legacy_charter
from tests.long import LONG, lab_after
from tests.simulated.swarm_helpers import (
    finish_and_check,
    id_of,
    ids_of,
    in_virtual_time,
    partition,
    round_context,
    swarm_events,
)
from tests.simulation import UPDATE_TOKENS, Simulation

FOR_EVER_S = 1e6


def takes_s(*times_s: float) -> Callable[[], float]:
    """Return a trainer's `training_s`: its updates take these times in turn, and the last one from then on."""
    remaining_s = chain(times_s, repeat(times_s[-1]))
    return lambda: next(remaining_s)


async def start_unequal_peers(charter: Charter, training_times: list[Callable[[], float]]) -> Simulation:
    """Start peers whose trainers cut their steps short when the node asks for the update."""
    sim = Simulation(charter, seed=3)
    sim.prompt_trainers = True
    for number, training_s in enumerate(training_times):
        await sim.start(number, training_s=training_s)
    return sim


def update_tracker(sim: Simulation, number: int) -> UpdateTracker:
    tracker = sim.peers[number].engine.training.updates  # type: ignore[union-attr]
    assert tracker is not None
    return tracker


@in_virtual_time
async def test_a_kill_does_not_lose_an_update_that_a_round_was_committed_without() -> None:
    sim = Simulation(consortium_charter(4, ceiling_s=6.0), seed=4)
    await sim.start(0, training_s=takes_s(1.0, 20.0))
    for number in (1, 2, 3):
        await sim.start(number, training_s=takes_s(1.0, 60.0))
    await sim.until_round(1)

    # Peer 0 misses round 2, and keeps its update.
    partition(sim, [0], [1, 2, 3])
    await sim.until_round(2, 1)
    sim.network.heal()
    await sim.until_round(2, 0, within_s=30)
    await asyncio.sleep(5)
    assert [event.kept for event in sim.peers[0].events_of(events.UpdateLate)] == [True, True]
    assert update_tracker(sim, 0).carried_tokens == UPDATE_TOKENS
    residual_N = await update_tracker(sim, 0)._residual.values(0)
    assert np.abs(residual_N).max() > 0.01

    # After a kill, it still has that update, and takes part in the next round.
    sim.kill(0)
    await sim.start(0, training_s=takes_s(10.0))
    await asyncio.sleep(2)
    assert update_tracker(sim, 0).carried_tokens == UPDATE_TOKENS
    assert np.array_equal(await update_tracker(sim, 0)._residual.values(0), residual_N)
    await sim.until_round(3)
    assert id_of(0) in sim.peers[1].events_of(events.RoundCommitted)[-1].contributors
    await finish_and_check(sim)


@pytest.mark.parametrize("seed", lab_after(1, range(3)))
@LONG
@in_virtual_time
async def test_voting_peers_that_are_ready_early_report_nobody_as_missing(seed: int) -> None:
    slow_s = 120.0
    sim = Simulation(consortium_charter(5, ceiling_s=30.0), seed=seed)
    for number, training_s in enumerate((10.0, 10.0, slow_s, slow_s, slow_s)):
        await sim.start(number, training_s=takes_s(training_s))

    await sim.until_round(2)

    assert swarm_events(sim, events.QuorumMissing) == []
    assert {commit.attempt for commit in swarm_events(sim, events.RoundCommitted)} == {1}

    # A slow peer's death in the middle of its training hardly delays the round.
    round_began_s = asyncio.get_running_loop().time()
    await asyncio.sleep(slow_s / 2)
    sim.kill(2)
    await sim.until_round(3)
    assert asyncio.get_running_loop().time() - round_began_s < slow_s + 10
    await finish_and_check(sim)


@LONG
@in_virtual_time
async def test_one_slow_peer_shortens_nobodys_rounds() -> None:
    """The slow peer offers its late update to the next round at once. That must not end the others' training early."""
    slow_peer = 1
    steady_peers = (0, 2)
    slow_from_fifth_update = takes_s(60.3, 60.3, 60.3, 60.3, 80.0)
    charter = consortium_charter(3, ceiling_s=60.0)
    sim = await start_unequal_peers(charter, [takes_s(60.0), slow_from_fifth_update, takes_s(60.4)])

    await sim.until_round(10, within_s=10 * 66)

    commits = sim.peers[0].events_of(events.RoundCommitted)
    for commit in commits:
        assert ids_of(steady_peers) <= set(commit.contributors)
    assert sum(id_of(slow_peer) in commit.contributors for commit in commits) >= 5
    assert not swarm_events(sim, events.UpdateLate, steady_peers)
    await finish_and_check(sim)


@in_virtual_time
async def test_leader_with_a_quorum_closes_the_roster_at_its_deadline() -> None:
    sim = await start_unequal_peers(
        consortium_charter(3, ceiling_s=30.0), [takes_s(10.0), takes_s(60.0), takes_s(100.0)]
    )

    await sim.until_round(1, 0, within_s=95.0)  # before the slowest peer is ready

    assert [commit.attempt for commit in sim.peers[0].events_of(events.RoundCommitted)] == [1]
    await finish_and_check(sim)


@LONG
@in_virtual_time
async def test_a_death_among_slow_peers_makes_no_attempt_fail_and_nobody_late() -> None:
    training_times = [takes_s(seconds) for seconds in (10.0, 10.0, 100.0, 100.0, 100.0)]
    sim = await start_unequal_peers(consortium_charter(5, ceiling_s=30.0), training_times)
    await sim.until_round(1, 0, within_s=115.0)
    next_leader = round_context(sim, 0).ballot(1).leader  # Its death would rightly cost an attempt.
    victim = next(number for number in (4, 3) if id_of(number) != next_leader)
    survivors = tuple(number for number in sim.peers if number != victim)

    sim.kill(victim)
    await sim.until_round(2, *survivors, within_s=110.0)

    commit = sim.peers[0].events_of(events.RoundCommitted)[-1]
    assert commit.attempt == 1
    assert len(commit.contributors) == len(survivors)
    assert not swarm_events(sim, events.QuorumMissing, survivors)
    await finish_and_check(sim)


@LONG
@pytest.mark.parametrize("peers", lab_after(1, [2, 4]))
@pytest.mark.parametrize("quorum", ["majority", "available"])
@in_virtual_time
async def test_trainers_that_hang_hold_up_one_round_and_not_for_ever(
    peers: int, quorum: Literal["majority", "available"]
) -> None:
    """The trainers of the even peers hang from their second update on. Their nodes stay alive and keep answering."""
    charter = consortium_charter(peers, ceiling_s=10.0)
    if quorum == "available":
        charter = legacy_charter(peers, ceiling_s=10.0)
        charter = change_charter(charter, quorum=Quorum(kind=quorum), admission=Admission(kind="open"))
    training_times = [takes_s(10.0) if number % 2 else takes_s(10.0, FOR_EVER_S) for number in range(peers)]
    sim = await start_unequal_peers(charter, training_times)
    await sim.until_round(1, 0, within_s=60.0)

    # Round 2 waits for them, because they might only be slow.
    round_began_s = asyncio.get_running_loop().time()
    await sim.until_round(2, 1, within_s=180.0)
    assert asyncio.get_running_loop().time() - round_began_s > 100.0

    # The next three rounds together may take little more than that one.
    await sim.until_round(5, 1, within_s=150.0)
    await finish_and_check(sim)
