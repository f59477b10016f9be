"""Tests timed rounds that slow peers extend (`training.min_round_tokens`). Peer 0 is the server, and two train."""

import asyncio

import pytest

from peers.cli.run.set_ import SetOptions
from swarm import events
from swarm.charter.needs import with_needs
from swarm.clock import monotonic_s
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from tests import simulation
from tests.governing import change_charter
from tests.simulated.features.commands import run_finish, run_set
from tests.simulated.features.helpers import small_public_charter
from tests.simulated.swarm_helpers import counted_peers, finish_and_check, in_virtual_time, start_timed_run, wait_until
from tests.simulation import FakeTrainer, Simulation

ROUND_S = 4.0
ROUND_TOKENS = 4000
PLANNED_ROUNDS = 6


async def start_run(monkeypatch: pytest.MonkeyPatch, speed_share: float) -> Simulation:
    """Start a run whose two trainers have this share of the planned speed, and wait for its first round."""
    tokens_per_s = speed_share * ROUND_TOKENS / ROUND_S / 2

    class SteadyTrainer(FakeTrainer):
        """Trains for all the time that it is given."""

        def begin(self, head: Head, seconds: float | None = None, **_flags: bool) -> asyncio.Future[Update]:
            self._seconds = lambda: seconds or 0.0
            self._began_s = monotonic_s()
            self.is_prompt = True
            self.overlaps_rounds = False
            return super().begin(head, seconds)

        def make_update(self, head: Head) -> Update:
            tokens = round(tokens_per_s * (monotonic_s() - self._began_s))
            return Update(super().make_update(head).update_N, tokens, tokens_per_s)

    monkeypatch.setattr(simulation, "FakeTrainer", SteadyTrainer)
    charter = change_charter(
        small_public_charter(ROUND_S),
        run={"rests_after_plan": True},
        lr_decay={"tokens": PLANNED_ROUNDS * ROUND_TOKENS},
        training={"min_round_tokens": ROUND_TOKENS},
    )
    return await start_timed_run(trainers=2, behind_nat={2}, rounds=1, charter=with_needs(charter))


async def time_next_round(sim: Simulation) -> float:
    """Wait for the open round to end, and return the duration of the one after it."""
    await sim.until_round(sim.committed(0) + 1, 0)
    began_s = monotonic_s()
    await sim.until_round(sim.committed(0) + 1, 0)
    return monotonic_s() - began_s


@in_virtual_time
async def test_slow_peers_need_only_one_round_more_than_planned(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = await start_run(monkeypatch, speed_share=1 / 3)

    await wait_until(lambda: sim.peers[0].events_of(events.RestBegan), within_s=30 * ROUND_S)

    assert sim.committed(0) == PLANNED_ROUNDS + 1  # no speed is known in the first round
    assert all(counted_peers(sim, 0, number) == {1, 2} for number in range(2, PLANNED_ROUNDS + 2))
    await finish_and_check(sim)


@pytest.mark.parametrize(("speed_share", "factor"), [(1.5, 1), (0.01, 8)])
@in_virtual_time
async def test_no_speed_leaves_the_range(monkeypatch: pytest.MonkeyPatch, speed_share: float, factor: int) -> None:
    sim = await start_run(monkeypatch, speed_share)

    assert await time_next_round(sim) == pytest.approx(factor * ROUND_S, rel=0.1)
    await finish_and_check(sim)


@in_virtual_time
async def test_newcomer_is_counted_and_shortens_the_rounds(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = await start_run(monkeypatch, speed_share=1 / 3)
    await asyncio.sleep(ROUND_S)

    await sim.start(3, dialable=False)
    await wait_until(lambda: 3 in counted_peers(sim, 0), within_s=6 * ROUND_S)

    assert await time_next_round(sim) == pytest.approx(2 * ROUND_S, rel=0.1)
    assert counted_peers(sim, 0) == {1, 2, 3}
    await finish_and_check(sim)


@in_virtual_time
async def test_final_rounds_are_not_extended(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = await start_run(monkeypatch, speed_share=1 / 3)

    await run_finish(sim, rounds=5)

    assert await time_next_round(sim) == pytest.approx(ROUND_S, rel=0.1)
    await finish_and_check(sim)


@in_virtual_time
async def test_typed_length_is_not_extended(monkeypatch: pytest.MonkeyPatch) -> None:
    sim = await start_run(monkeypatch, speed_share=1 / 3)

    await run_set(sim, SetOptions(round_seconds=1.5 * ROUND_S))

    assert await time_next_round(sim) == pytest.approx(1.5 * ROUND_S, rel=0.1)
    await finish_and_check(sim)
