"""Updates of bfloat16 weights with a correction: rounding is never an update, and no step is lost or counted twice."""

from collections.abc import Iterable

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

ELEMENTS = 60 * 50 + 50
GRID = Grid(ELEMENTS, 256)
RATE = 3e-5


def correct(model: nn.Linear) -> nn.Linear:
    model.weight.data, correction = corrected.split(model.weight.detach())
    corrected.attach(model.weight, correction)
    return model


def move(model: nn.Linear, step_N: Vector) -> None:
    """Takes a step from the weights; the bias comes first in the vector."""
    bias, weight = torch.from_numpy(step_N).split([50, 3000])
    model.bias.data -= bias
    if corrected.correction_of(model.weight) is None:
        model.weight.data -= weight.view(50, 60)
    else:
        corrected.assign(model.weight, corrected.values(model.weight) - weight)


def train(fragments: Fragments, rate: float, *, waits: bool, corrects_in: int = 0) -> tuple[Vector, Vector]:
    """A swarm of one. Returns the sum of all steps, and that of all updates, once the last steps are handed over."""
    random = np.random.default_rng(0)
    model = nn.Linear(60, 50)
    base_N = random.normal(0, 0.02, ELEMENTS).astype(np.float32)
    first_N = base_N.copy()
    made_N = np.zeros_like(base_N)
    update_F = np.empty_like(base_N)
    steps = InnerSteps(tensor_spans(named_parameters(model if corrects_in else correct(model))), base_N, fragments)
    steps.begin(StoredVector.of(GRID, base_N))

    def step(number: int) -> None:
        for _ in range(5 if number <= 8 else 0):
            move(model, step_N := random.normal(0, rate, ELEMENTS).astype(np.float32))
            np.add(made_N, step_N, out=made_N)

    for number in range(1, 9 + fragments.count):
        step(number)
        fragment = fragments.of_round(number)
        steps.take_update(fragment, update_F, keeps_training=not waits)
        if number == corrects_in:
            correct(model)
        if not waits:
            step(number)
        for there, here in fragments.chunk_slices(fragment):
            base_N[there] -= update_F[here]
        steps.follow(StoredVector.of(GRID, base_N), [fragment])
    return made_N, first_N - base_N


CASES = pytest.mark.parametrize(("count", "waits", "corrects_in"), [(1, True, 0), (4, False, 0), (4, False, 3)])


@CASES
def test_weights_that_no_step_moves_give_updates_of_zero(count: int, waits: bool, corrects_in: int) -> None:
    assert not train(Fragments(GRID, count), 0.0, waits=waits, corrects_in=corrects_in)[1].any()


@CASES
def test_steps_far_below_the_spacing_of_bfloat16_are_counted_once(count: int, waits: bool, corrects_in: int) -> None:
    made_N, counted_N = train(Fragments(GRID, count), RATE, waits=waits, corrects_in=corrects_in)
    assert np.linalg.norm(counted_N - made_N) < 0.01 * np.linalg.norm(made_N)


@pytest.mark.parametrize("has_gradients", [False, True])
def test_scoring_a_base_leaves_the_weights_unchanged(has_gradients: bool) -> None:
    model = correct(nn.Linear(60, 50))
    model.weight.grad = torch.ones_like(model.weight) if has_gradients else None
    before_N = flatten_weights(model)
    with temporarily_load(model, tensor_spans(named_parameters(model)), np.full(ELEMENTS, 0.5, np.float32)):
        assert (model.weight == 0.5).all()
        assert (model.bias == 0.5).all()
    assert np.array_equal(flatten_weights(model), before_N)


class OneAfterTheOther(Ranks):
    """Two ranks in one process: the first one runs to its end, and leaves its broadcasts in `sent`."""

    def __init__(self, number: int, sent: list[torch.Tensor]) -> None:
        super().__init__(number, 2)
        self._sent = sent

    def copy(self, tensors: Iterable[torch.Tensor], source: int = 0) -> None:
        for tensor in tensors:
            if self.is_first:
                self._sent.append(tensor.clone())
            else:
                tensor.copy_(self._sent.pop(0))


def test_replicas_keep_equal_corrections_when_a_new_base_arrives_mid_round() -> None:
    first_N, second_N = np.random.default_rng(0).normal(0, 0.02, (2, ELEMENTS)).astype(np.float32)
    sent = list[torch.Tensor]()
    held = list[Vector]()
    for number in range(2):
        model = correct(nn.Linear(60, 50))
        node = FakeNode(ELEMENTS)
        node.send_base(1, first_N)
        inner = torch.optim.SGD(model.parameters())
        ranks = OneAfterTheOther(number, sent)
        optimizer = SwarmOptimizer(model, inner, node.trainer, node.shared, Training(inner_steps=9), ranks=ranks)
        move(model, np.full(ELEMENTS, RATE, np.float32))
        node.store_base(second_N)
        node.send(Base(2, keeps_steps=True))
        optimizer.count_step()
        held.append(flatten_weights(model))
        node.close()
    assert np.allclose(held[0], second_N - RATE, rtol=0, atol=RATE / 10)
    assert np.array_equal(held[0], held[1])
