"""Tests outer momentum on request in real nodes, and their warning about loops that draw the same batches."""

from dataclasses import replace

import pytest

from peers.founding.own_model import OWN_LOOP_OUTER
from swarm.charter.needs import with_needs
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from tests import simulation
from tests.charters import consortium_charter, open_charter
from tests.governing import change_charter
from tests.simulated.swarm_helpers import (
    ROUND_S,
    finish_and_check,
    has_noted,
    in_virtual_time,
    refusal_reasons,
    round_context,
    run_more_rounds,
    start_swarm,
    start_timed_run,
)
from tests.simulation import FakeTrainer, Simulation, with_initial_state_digest


class AskingTrainer(FakeTrainer):
    asks = True
    first_batches = 0

    def make_update(self, head: Head) -> Update:
        return replace(super().make_update(head), wants_momentum=self.asks, first_batches=self.first_batches)


@pytest.fixture(autouse=True)
def asking_trainers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simulation, "FakeTrainer", AskingTrainer)


async def gain_after_some_rounds(sim: Simulation) -> float:
    await run_more_rounds(sim, 3)
    step = round_context(sim, 0).head.step_settings
    assert step is not None
    return 1 / (1 - step.momentum)


@in_virtual_time
async def test_rounds_have_momentum_while_most_of_several_peers_ask() -> None:
    charter = change_charter(open_charter(round_s=ROUND_S, ceiling_s=10.0), outer=OWN_LOOP_OUTER)
    sim = await start_timed_run(trainers=1, rounds=1, charter=with_needs(with_initial_state_digest(charter)))
    assert await gain_after_some_rounds(sim) == 1

    for number in (2, 3, 4):
        await sim.start(number)
    await run_more_rounds(sim, 2)
    assert await gain_after_some_rounds(sim) == pytest.approx(4**0.75)

    sim.trainers[1].asks = False
    assert await gain_after_some_rounds(sim) == pytest.approx(4**0.75)

    sim.trainers[2].asks = False
    assert await gain_after_some_rounds(sim) == 1
    assert not refusal_reasons(sim)
    await finish_and_check(sim)


@in_virtual_time
async def test_a_secure_consortiums_joins_have_neither_request_nor_checksum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AskingTrainer, "first_batches", 1337)
    sim = await start_swarm(consortium_charter(genesis=3, is_secure=True), until_round=2)

    roster = sim.decided(0, 2).roster
    assert roster.trainers
    assert not any(entry.wants_momentum or entry.first_batches for entry in roster.participants)
    await finish_and_check(sim)


@in_virtual_time
async def test_only_peers_with_the_same_first_batches_are_warned() -> None:
    sim = await start_timed_run(trainers=3, rounds=1)

    for number, checksum in {1: 1337, 2: 1337, 3: 42}.items():
        sim.trainers[number].first_batches = checksum
    await run_more_rounds(sim, 10)

    warned = [number for number in sim.peers if has_noted(sim, number, "the same batches as another peer")]
    assert warned == [1, 2]
    await finish_and_check(sim)
