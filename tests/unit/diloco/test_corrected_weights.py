"""Updates of corrected bfloat16 weights: rounding is never an update, and no step is lost or counted twice.

To save memory, a trainer may keep each weight as a bfloat16 and a *correction* byte, which holds most of what bfloat16
rounds away. An *update* is the change that its steps have made to one *fragment* of the weights. Fragments take turns,
one in each round. Vectors of all weights end in `_N`, and those of a fragment in `_F`.
"""

from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import pytest
import torch
from torch import nn

from swarm.charter.manifest import Training
from swarm.diloco.inner_steps import InnerSteps
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.diloco.ranks import Ranks
from swarm.diloco.scoring import temporarily_load
from swarm.node.training.messages import Base
from swarm.vector import corrected
from swarm.vector.flatten import named_parameters, tensor_spans
from swarm.vector.grid import Fragments, Grid, Vector
from swarm.vector.stored import StoredVector
from tests.unit.diloco.fake_node import FakeNode, flatten_weights

INPUTS = 60
OUTPUTS = 50
ELEMENTS = OUTPUTS + OUTPUTS * INPUTS
GRID = Grid(ELEMENTS, chunk_elements=256)
WEIGHT_SIZE = 0.02
TINY_STEP = 3e-5
"""Near `WEIGHT_SIZE`, bfloat16 values are four times as far apart as this."""
TRAINING_ROUNDS = 8


def convert_to_corrected(model: nn.Linear) -> nn.Linear:
    """Turn a layer's matrix into bfloat16 with a correction, in place, and return the layer."""
    model.weight.data, correction = corrected.split(model.weight.detach())
    corrected.attach(model.weight, correction)
    return model


def subtract_step(model: nn.Linear, step_N: Vector) -> None:
    """Subtract a vector from a layer's weights, as an optimizer would. The bias comes first in the vector."""
    bias_step, matrix_step = torch.from_numpy(step_N).split([OUTPUTS, OUTPUTS * INPUTS])
    model.bias.data -= bias_step
    if corrected.correction_of(model.weight) is None:
        model.weight.data -= matrix_step.view(OUTPUTS, INPUTS)
    else:
        corrected.assign(model.weight, corrected.values(model.weight) - matrix_step)


@dataclass(frozen=True)
class Scenario:
    fragments: int
    waits: bool
    """Whether the trainer pauses between its update and the next base."""
    converts_in_round: int | None = None
    """The round in which float32 weights become corrected ones, or None if they are so from the start."""


class Totals(NamedTuple):
    steps_N: Vector
    updates_N: Vector


def train_alone(scenario: Scenario, step_size: float) -> Totals:
    """Play a swarm of one that makes random steps, and return the sums of all its steps and of all its updates."""
    random = np.random.default_rng(0)
    fragments = Fragments(GRID, scenario.fragments)
    model = nn.Linear(INPUTS, OUTPUTS)
    if scenario.converts_in_round is None:
        convert_to_corrected(model)

    initial_N = random.normal(0, WEIGHT_SIZE, ELEMENTS).astype(np.float32)
    base_N = initial_N.copy()
    all_steps_N = np.zeros_like(base_N)
    update_F = np.empty_like(base_N)
    inner_steps = InnerSteps(tensor_spans(named_parameters(model)), base_N, fragments)
    inner_steps.begin(StoredVector.of(GRID, base_N))

    def make_five_steps() -> None:
        for _ in range(5):
            step_N = random.normal(0, step_size, ELEMENTS).astype(np.float32)
            subtract_step(model, step_N)
            np.add(all_steps_N, step_N, out=all_steps_N)

    # After the training, each fragment gets one more round, in which it hands over its last steps.
    for round_number in range(1, TRAINING_ROUNDS + fragments.count + 1):
        is_training = round_number <= TRAINING_ROUNDS
        fragment = fragments.of_round(round_number)
        if is_training:
            make_five_steps()
        inner_steps.take_update(fragment, update_F, keeps_training=not scenario.waits)

        if round_number == scenario.converts_in_round:
            convert_to_corrected(model)
        if is_training and not scenario.waits:
            make_five_steps()

        for in_vector, in_fragment in fragments.chunk_slices(fragment):
            base_N[in_vector] -= update_F[in_fragment]
        inner_steps.follow(StoredVector.of(GRID, base_N), [fragment])

    return Totals(steps_N=all_steps_N, updates_N=initial_N - base_N)


SCENARIOS = [
    pytest.param(Scenario(fragments=1, waits=True), id="waiting"),
    pytest.param(Scenario(fragments=4, waits=False), id="streaming"),
    pytest.param(Scenario(fragments=4, waits=False, converts_in_round=3), id="converted mid-run"),
]


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_weights_that_no_step_moves_give_updates_of_zero(scenario: Scenario) -> None:
    totals = train_alone(scenario, step_size=0.0)

    assert not totals.updates_N.any()


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_steps_far_below_the_spacing_of_bfloat16_are_counted_once(scenario: Scenario) -> None:
    totals = train_alone(scenario, step_size=TINY_STEP)

    assert np.linalg.norm(totals.updates_N - totals.steps_N) < 0.01 * np.linalg.norm(totals.steps_N)


@pytest.mark.parametrize("has_gradients", [False, True])
def test_scoring_a_base_leaves_the_weights_unchanged(has_gradients: bool) -> None:
    model = convert_to_corrected(nn.Linear(INPUTS, OUTPUTS))
    if has_gradients:
        model.weight.grad = torch.ones_like(model.weight)
    before_N = flatten_weights(model)
    base_N = np.full(ELEMENTS, 0.5, np.float32)

    with temporarily_load(model, tensor_spans(named_parameters(model)), base_N):
        assert (model.weight == 0.5).all()
        assert (model.bias == 0.5).all()

    assert np.array_equal(flatten_weights(model), before_N)


class SequentialRanks(Ranks):
    """One of two ranks that run one after the other. The first leaves its broadcasts in a list for the second."""

    def __init__(self, rank: int, broadcasts: list[torch.Tensor]) -> None:
        super().__init__(rank, count=2)
        self._broadcasts = broadcasts

    def copy(self, tensors: Iterable[torch.Tensor], source: int = 0) -> None:
        for tensor in tensors:
            if self.is_first:
                self._broadcasts.append(tensor.clone())
            else:
                tensor.copy_(self._broadcasts.pop(0))


def test_replicas_keep_equal_corrections_when_a_new_base_arrives_mid_round() -> None:
    old_base_N, new_base_N = np.random.default_rng(0).normal(0, WEIGHT_SIZE, (2, ELEMENTS)).astype(np.float32)
    broadcasts: list[torch.Tensor] = []
    weights_by_rank: list[Vector] = []

    for rank in range(2):
        model = convert_to_corrected(nn.Linear(INPUTS, OUTPUTS))
        inner = torch.optim.SGD(model.parameters())
        ranks = SequentialRanks(rank, broadcasts)
        with closing(FakeNode(ELEMENTS)) as node:
            node.send_base(1, old_base_N)
            optimizer = SwarmOptimizer(model, inner, node.trainer, node.shared, Training(inner_steps=9), ranks=ranks)
            subtract_step(model, np.full(ELEMENTS, TINY_STEP, np.float32))
            node.store_base(new_base_N)
            node.send(Base(2, keeps_steps=True))
            optimizer.count_step()  # this loads the new base, and reapplies the step
            weights_by_rank.append(flatten_weights(model))

    assert np.allclose(weights_by_rank[0], new_base_N - TINY_STEP, rtol=0, atol=TINY_STEP / 10)
    assert np.array_equal(weights_by_rank[0], weights_by_rank[1])
