"""Tests that a swarm of real nodes computes the same base as `swarm.diloco.algorithm` does in a single process.

Three peers each pull a linear model towards a target of their own. One is twice as fast, and so weighs twice as much.
A round averages one of the model's *fragments*. With `delay_steps`, trainers do not wait for a round, and receive its
base only after that many further steps.
"""

import asyncio
from collections.abc import Sequence
from fractions import Fraction
from typing import Literal

import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.memory_network import run_virtual
from swarm.chain.run import Run
from swarm.charter.manifest import Nesterov, RateDecay, Training
from swarm.diloco.algorithm import DiLoCo, Replica
from swarm.diloco.inner_steps import InnerSteps
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.vector.flatten import named_parameters, tensor_spans, write_spans
from tests.charters import consortium_charter
from tests.governing import change_charter
from tests.long import LAB
from tests.simulated.swarm_helpers import finish_and_check, start_peers
from tests.simulation import ELEMENTS, FakeTrainer, Simulation, initial_weights, with_initial_state_digest

ROUNDS = 6
STEPS_PER_ROUND = 3
SPEEDS = (1, 1, 2)
"""For each peer, how many steps it makes while the slowest makes one."""
BATCH_TOKENS = Training().batch_size * Training().sequence_length
# A codec, its tolerance, and the outer schedule.
EXACT = ("float32", 1e-6, "constant")
QUANTISED = ("int8", 1e-2, "constant")
ADAPTIVE = ("float32", 1e-6, "adaptive")
ARITHMETIC_IN_CI = {
    (1, 0, "strided"): [EXACT],
    (1, 2, "strided"): [ADAPTIVE],
    (2, 0, "strided"): [EXACT],
    (2, 2, "strided"): [QUANTISED, ADAPTIVE],
    (2, 2, "contiguous"): [EXACT],
}
"""By the number of fragments, the delay and the layout. The other combinations are left to the lab."""


class Learner:
    """A model, with an inner step that pulls it towards this peer's own target."""

    def __init__(self, number: int) -> None:
        self.model = nn.Linear(ELEMENTS, 1, bias=False)
        self.spans = tensor_spans(named_parameters(self.model))
        self._optimizer = torch.optim.SGD(self.model.parameters(), lr=0.02, momentum=0.5)
        self._target = torch.randn(1, ELEMENTS, generator=torch.Generator().manual_seed(number))

    def step(self) -> None:
        (self.model.weight - self._target).square().sum().backward()
        self._optimizer.step()
        self._optimizer.zero_grad()


class LearningTrainer(FakeTrainer):
    """A simulated peer's trainer, with a `Learner` and the real trainer's bookkeeping of inner steps."""

    def __init__(self, number: int, run: Run, delay_steps: int) -> None:
        super().__init__(number, lambda: 1.0)
        self._learner = Learner(number)
        self._fragments = run.fragments
        self._delay_steps = delay_steps
        self._speed = SPEEDS[number]
        self._inner_steps = InnerSteps(self._learner.spans, initial_weights(ELEMENTS), run.fragments)
        self._inner_steps.begin(initial_weights(ELEMENTS))

    def make_update(self, head: Head) -> Update:
        for step in range(STEPS_PER_ROUND):
            if head.round > 0 and step == self._delay_steps:
                self._inner_steps.follow(head.base_N[:].copy(), [self._fragments.of_round(head.round)])
            for _ in range(self._speed):
                self._learner.step()

        update_N = np.empty(ELEMENTS, np.float32)
        fragment = self._fragments.of_round(head.round + 1)
        self._inner_steps.take_update(fragment, update_N, keeps_training=self._delay_steps > 0)
        return Update(update_N, BATCH_TOKENS * STEPS_PER_ROUND * self._speed)


async def train_in_swarm(run: Run) -> np.ndarray:
    """Return the base after all rounds."""
    sim = Simulation(run.charter, rounds=ROUNDS)
    await start_peers(sim, range(len(SPEEDS)))
    await asyncio.gather(*(peer.task for peer in sim.peers.values()))
    await finish_and_check(sim)
    return sim.peers[0].engine.head.base_N[:].copy()


def train_in_one_process(run: Run, delay_steps: int) -> np.ndarray:
    """Return the base after all rounds."""
    base_N = initial_weights(ELEMENTS)
    learners: dict[Replica, Learner] = {}
    for number, speed in enumerate(SPEEDS):
        learner = Learner(number)
        write_spans(base_N, learner.spans)
        learners[Replica(str(number), learner.model.weight.view(-1), Fraction(speed))] = learner

    def inner_step(_round: int, stepping: Sequence[Replica]) -> None:
        for replica in stepping:
            learners[replica].step()

    replicas = list(learners)
    diloco = DiLoCo(run=run, base_N=base_N, replicas=replicas, inner_step=inner_step, delay_steps=delay_steps)
    for round_number in range(1, ROUNDS + 1):
        diloco.round(round_number, replicas)
    diloco.outer_step()  # applies the last round
    return base_N


@pytest.mark.parametrize(
    ("fragments", "delay_steps", "layout", "codec", "tolerance", "schedule"),
    [
        pytest.param(*shape, *arithmetic, marks=() if arithmetic in arithmetic_in_ci else LAB)
        for shape, arithmetic_in_ci in ARITHMETIC_IN_CI.items()
        for arithmetic in (EXACT, QUANTISED, ADAPTIVE)
    ],
)
def test_a_swarm_computes_the_base_of_the_algorithm(
    monkeypatch: pytest.MonkeyPatch,
    fragments: int,
    delay_steps: int,
    layout: Literal["strided", "contiguous"],
    codec: str,
    tolerance: float,
    schedule: Literal["constant", "adaptive"],
) -> None:
    tokens_per_round = sum(SPEEDS) * STEPS_PER_ROUND * BATCH_TOKENS
    charter = change_charter(
        consortium_charter(len(SPEEDS), codec=codec, chunk_elements=384),
        training=Training(
            inner_steps=STEPS_PER_ROUND * fragments, fragments=fragments, fragment_layout=layout, waits=delay_steps == 0
        ),
        weights={"policy": "tokens"},
        outer=Nesterov(lr=1.8, momentum=0.5, full_lr_peers=8, schedule=schedule),
        # The adaptive schedule fades from the third round on.
        lr_decay=RateDecay(from_round=3, rounds=40, tokens=30 * tokens_per_round),
    )
    run = Run(with_initial_state_digest(charter))
    monkeypatch.setattr("tests.simulation.FakeTrainer", lambda number, _: LearningTrainer(number, run, delay_steps))

    expected_N = train_in_one_process(run, delay_steps)
    base_N = run_virtual(train_in_swarm(run))

    # Real nodes add in another order and give chunks to other owners, so the rounding differs.
    distance_trained = np.linalg.norm(expected_N - initial_weights(ELEMENTS))
    assert np.linalg.norm(base_N - expected_N) < tolerance * distance_trained
