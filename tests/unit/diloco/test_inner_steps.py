"""Only inner steps become an update: neither a checkpoint that is loaded too late, nor the rounding of small types."""

import copy

import numpy as np
import pytest
import torch
from torch import nn

from swarm.charter.manifest import Training
from swarm.errors import ModelError
from swarm.node.training.messages import UpdateMade
from tests.unit.diloco.fake_node import BackgroundScript, FakeNode, flatten_weights, play_rounds

DILOCO = Training(mode="diloco", inner_steps=2)
GRADIENT = Training(mode="gradient", inner_steps=2)


@pytest.fixture
def model() -> nn.Module:
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 2))


@pytest.fixture
def node(model: nn.Module):
    node = FakeNode(flatten_weights(model).size)
    yield node
    node.close()


def one_step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    model(torch.ones(3, 4, dtype=next(model.parameters()).dtype)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def keep(base_N: np.ndarray, update_N: np.ndarray, round_number: int) -> np.ndarray:
    return base_N


@pytest.mark.parametrize("training", [DILOCO, GRADIENT], ids=["diloco", "gradient"])
def test_checkpoint_loaded_after_wrap_is_refused_before_any_update_is_sent(
    model: nn.Module, node: FakeNode, training: Training
) -> None:
    old = copy.deepcopy(model.state_dict())

    def script() -> None:
        node.receive()
        node.send_base(1, np.full(node.elements, 0.1, np.float32))

    with BackgroundScript(script):
        optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=0.0), training)
    model.load_state_dict(old)
    with pytest.raises(ModelError, match=r"0\.bias first.*after run\.wrap.*Load no weights after run\.wrap"):
        one_step(model, optimizer)
    node.trainer.send(UpdateMade(9, 0, None, 0))
    assert node.receive() == UpdateMade(9, 0, None, 0), "nothing came before"


def test_the_optimizers_own_state_may_be_loaded_after_wrap(model: nn.Module, node: FakeNode) -> None:
    base_N = np.full(node.elements, 0.1, np.float32)
    before = torch.optim.AdamW(model.parameters(), lr=0.05)
    one_step(model, before)
    with BackgroundScript(lambda: play_rounds(node, base_N, 1, keep)):
        optimizer = node.wrap(model, torch.optim.AdamW(model.parameters(), lr=0.05), DILOCO)
        optimizer.load_state_dict(before.state_dict())
        while not optimizer.is_finished:
            one_step(model, optimizer)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32, torch.float64])
def test_steps_that_change_nothing_are_an_update_of_zeros(model: nn.Module, node: FakeNode, dtype: torch.dtype) -> None:
    base_N = np.random.default_rng(0).normal(size=node.elements).astype(np.float32)
    model.to(dtype)
    updates: list[np.ndarray] = []
    with BackgroundScript(lambda: updates.extend(play_rounds(node, base_N, 2, keep))):
        optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=0.0), DILOCO)
        while not optimizer.is_finished:
            one_step(model, optimizer)
    assert len(updates) == 2
    for update_N in updates:
        np.testing.assert_array_equal(update_N, np.zeros_like(base_N))


def test_bfloat16_update_contains_the_steps_but_no_rounding_error(model: nn.Module, node: FakeNode) -> None:
    base_N = np.full(node.elements, 1.003, np.float32)  # 1.0 in bfloat16
    model.to(torch.bfloat16)
    updates: list[np.ndarray] = []
    with BackgroundScript(lambda: updates.extend(play_rounds(node, base_N, 1, keep))):
        optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=0.25), DILOCO)
        while not optimizer.is_finished:
            for parameter in model.parameters():
                parameter.grad = torch.ones_like(parameter)
            optimizer.step()
    np.testing.assert_array_equal(updates[0], np.full_like(base_N, 0.5))
