"""Tests a run that rests once its planned tokens are on record. Peer 0 is its server, and two volunteers train."""

import asyncio

import pytest

from peers.cli.run.set_ import SetOptions
from swarm import events
from swarm.charter.needs import with_needs
from tests.governing import change_charter
from tests.simulated.chaos.interrupt import say_goodbye
from tests.simulated.features.commands import run_finish, run_rollback, run_set
from tests.simulated.swarm_helpers import ROUND_S, finish_and_check, in_virtual_time, start_timed_run, wait_until
from tests.simulation import REGIONS, Simulation, make_charter, with_timed_rounds

pytestmark = pytest.mark.usefixtures("without_threads")

PLANNED_TOKENS = 8000


async def train_past_the_plan(*, rests: bool = True) -> Simulation:
    charter = with_timed_rounds(make_charter(1, ceiling_s=10.0, regions=REGIONS[:1]), ROUND_S)
    charter = change_charter(charter, run={"rests_after_plan": rests}, lr_decay={"tokens": PLANNED_TOKENS})
    sim = await start_timed_run(trainers=2, behind_nat={2}, charter=with_needs(charter))
    await asyncio.sleep(6 * ROUND_S)
    return sim


def rests_of(sim: Simulation, number: int) -> list[events.RestBegan]:
    return list(sim.peers[number].events_of(events.RestBegan))


@in_virtual_time
async def test_all_peers_rest_after_the_same_round_and_so_does_a_newcomer() -> None:
    sim = await train_past_the_plan()
    await sim.start(3)
    await asyncio.sleep(3 * ROUND_S)

    (rest,) = rests_of(sim, 0)
    assert rest.tokens >= PLANNED_TOKENS
    assert all(rests_of(sim, number) == [rest] for number in (1, 2, 3))
    assert sim.committed(0) == rest.round
    await finish_and_check(sim)


@in_virtual_time
async def test_run_without_the_charter_field_trains_on() -> None:
    sim = await train_past_the_plan(rests=False)

    await sim.until_round(sim.committed(0) + 1)

    assert not rests_of(sim, 1)
    await finish_and_check(sim)


@in_virtual_time
async def test_more_tokens_wake_the_run_even_after_a_peer_has_left() -> None:
    sim = await train_past_the_plan()
    await say_goodbye(sim, 1)

    await run_set(sim, SetOptions(tokens=2 * PLANNED_TOKENS))
    await wait_until(lambda: len(rests_of(sim, 2)) == 2, within_s=20 * ROUND_S)

    assert rests_of(sim, 2)[-1].tokens >= 2 * PLANNED_TOKENS
    await finish_and_check(sim)


@in_virtual_time
async def test_rollback_wakes_the_run() -> None:
    sim = await train_past_the_plan()

    await run_rollback(sim, to_round=0, keep_rate=True)
    await wait_until(lambda: len(rests_of(sim, 2)) == 2, within_s=20 * ROUND_S)

    assert len(sim.peers[2].events_of(events.RestEnded)) == 1
    await sim.finish()


@in_virtual_time
async def test_resting_run_can_be_finished() -> None:
    sim = await train_past_the_plan()

    last_round = (await run_finish(sim, rounds=1)).fields["last_round"]
    await wait_until(lambda: sim.committed(1) == sim.committed(2) == last_round)

    assert last_round == rests_of(sim, 0)[0].round + 1
    await finish_and_check(sim)
