"""Tests timed rounds whose length follows the trainers (`training.min_round_steps`). Peer 0 is the server."""

import asyncio
from collections.abc import Sequence

import pytest

from benchmarks.memory_network import Link
from peers.cli.run.set_ import SetOptions
from swarm.charter.needs import with_needs
from swarm.clock import monotonic_s
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from tests import simulation
from tests.governing import change_charter
from tests.simulated.features.commands import run_set
from tests.simulated.features.helpers import small_public_charter
from tests.simulated.swarm_helpers import counted_peers, finish_and_check, in_virtual_time, run_more_rounds
from tests.simulation import UPDATE_TOKENS, FakeTrainer, Simulation

SHORTEST_S = 2.0
ROUND_STEPS = 16


class Loop(FakeTrainer):
    """Trains for all the time that it is given, in steps of `step_s`."""

    step_s = 0.01
    handed_over_s = 0.0

    def begin(self, head: Head, seconds: float | None = None, **_flags: bool) -> asyncio.Future[Update]:
        self._seconds = lambda: seconds or 0.0
        self.is_prompt = True
        self.overlaps_rounds = False
        return super().begin(head, seconds)

    def make_update(self, head: Head) -> Update:
        self.handed_over_s = monotonic_s()
        return Update(super().make_update(head).update_N, UPDATE_TOKENS, step_s=self.step_s)


@pytest.fixture(autouse=True)
def loops(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simulation, "FakeTrainer", Loop)


async def start_run(steps_s: Sequence[float], link: Link | None = None) -> Simulation:
    """Start a run with one loop for each duration of a step, and wait until its rounds have settled."""
    charter = change_charter(small_public_charter(SHORTEST_S), training={"min_round_steps": ROUND_STEPS})
    sim = Simulation(with_needs(charter), link=link)
    await sim.start(0, trains=False)
    for number in range(1, len(steps_s) + 1):
        await sim.start(number)
    await run_more_rounds(sim, 2)

    for number, step_s in enumerate(steps_s, start=1):
        loop_of(sim, number).step_s = step_s
    await run_more_rounds(sim, 4)
    return sim


def loop_of(sim: Simulation, number: int) -> Loop:
    loop = sim.trainers[number]
    assert isinstance(loop, Loop)
    return loop


async def time_next_round(sim: Simulation) -> float:
    """Wait for the open round to end, and return the duration of the one after it."""
    await run_more_rounds(sim, 1, 1)
    began_s = monotonic_s()
    await run_more_rounds(sim, 1, 1)
    return monotonic_s() - began_s


@pytest.mark.parametrize(
    ("steps_s", "expected_s"),
    [
        pytest.param((0.01, 0.01), SHORTEST_S, id="fast"),
        pytest.param((0.5, 0.5), 8.0, id="slow"),
        pytest.param((0.01, 0.5), 8.0, id="half are slow"),
        pytest.param((0.01, 0.01, 1e9), SHORTEST_S, id="a minority decides nothing"),
        pytest.param((60.0, 60.0), 8 * SHORTEST_S, id="beyond the limit"),
    ],
)
@in_virtual_time
async def test_rounds_hold_the_steps_of_half_of_the_loops(steps_s: Sequence[float], expected_s: float) -> None:
    sim = await start_run(steps_s)

    assert await time_next_round(sim) == pytest.approx(expected_s, rel=0.1)
    assert len(counted_peers(sim, 0)) == len(steps_s)
    await finish_and_check(sim)


@in_virtual_time
async def test_distant_loops_get_their_results_within_a_third_of_a_round() -> None:
    sim = await start_run((0.01, 0.01, 0.01), Link(min_latency_s=0.1, max_latency_s=0.15))

    round_s = await time_next_round(sim)

    delay_s = monotonic_s() - loop_of(sim, 1).handed_over_s
    assert delay_s > SHORTEST_S / 3, "the shortest round would have been too short"
    assert 1 / 6 < delay_s / round_s < 1 / 3
    await finish_and_check(sim)


@in_virtual_time
async def test_rounds_shorten_again_when_the_slow_loop_has_gone() -> None:
    sim = await start_run((0.01, 0.5))

    sim.kill(2)
    await run_more_rounds(sim, 3)

    assert await time_next_round(sim) == pytest.approx(SHORTEST_S, rel=0.1)
    await finish_and_check(sim)


@in_virtual_time
async def test_typed_length_is_not_extended() -> None:
    sim = await start_run((0.5, 0.5))

    await run_set(sim, SetOptions(round_seconds=3.0))

    assert await time_next_round(sim) == pytest.approx(3.0, rel=0.1)
    await finish_and_check(sim)
