"""Only inner steps become an update: neither a checkpoint that is loaded too late, nor the rounding of small types.

*Inner steps* are those of the training loop's own optimizer. The *update* is the Shared Base minus the weights that
they lead to. Wrapping a model connects it to the node, and loads the base into it.
"""

import copy

import numpy as np
import pytest
import torch
from torch import nn

from swarm.charter.manifest import Training
from swarm.errors import ModelError
from swarm.node.training.messages import UpdateMade
from swarm.vector.flatten import named_parameters, scatter
from tests.unit.diloco.fake_node import FakeNode, flatten_weights, ignore_update, rounds_in_background

INNER_STEPS = 2
DILOCO = Training(mode="diloco", inner_steps=INNER_STEPS)
GRADIENT = Training(mode="gradient", inner_steps=INNER_STEPS)


def train_one_step(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    dtype = next(model.parameters()).dtype
    model(torch.ones(3, 4, dtype=dtype)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


@pytest.mark.parametrize("training", [DILOCO, GRADIENT], ids=["diloco", "gradient"])
def test_checkpoint_loaded_after_wrap_is_refused_before_any_update_is_sent(
    model: nn.Module, node: FakeNode, training: Training
) -> None:
    checkpoint = copy.deepcopy(model.state_dict())
    node.send_base(1, np.full(node.elements, 0.1, np.float32))
    optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=0.0), training)
    node.receive_hello()

    model.load_state_dict(checkpoint)
    with pytest.raises(ModelError, match=r"0\.bias first.*after run\.wrap.*Load no weights after run\.wrap"):
        train_one_step(model, optimizer)

    # Messages keep their order, so if this marker is the next to arrive, the trainer has sent no update.
    marker = UpdateMade(round=9, tokens=0, loss=None, steps=0)
    node.trainer.send(marker)
    assert node.receive() == marker


def test_optimizer_state_loaded_after_wrap_is_kept_and_used(model: nn.Module, node: FakeNode) -> None:
    base_N = np.full(node.elements, 0.1, np.float32)
    # The state comes from a plain AdamW that has made one step.
    plain_model = copy.deepcopy(model)
    plain_optimizer = torch.optim.AdamW(plain_model.parameters(), lr=0.05)
    train_one_step(plain_model, plain_optimizer)

    with rounds_in_background(node, base_N, rounds=1, outer_step=ignore_update) as updates:
        optimizer = node.wrap(model, torch.optim.AdamW(model.parameters(), lr=0.05), DILOCO)
        # Without a copy, the two optimizers would share their tensors, and so would always be equal.
        optimizer.load_state_dict(copy.deepcopy(plain_optimizer.state_dict()))
        state_after_loading = copy.deepcopy(optimizer.state_dict()["state"])
        while not optimizer.is_finished:
            train_one_step(model, optimizer)

    torch.testing.assert_close(state_after_loading, plain_optimizer.state_dict()["state"], rtol=0, atol=0)

    # The round went exactly as it does if the plain AdamW continues from the base, with its moments and step count.
    scatter(base_N, named_parameters(plain_model))
    for _ in range(INNER_STEPS):
        train_one_step(plain_model, plain_optimizer)
    np.testing.assert_array_equal(updates[0], base_N - flatten_weights(plain_model))
    torch.testing.assert_close(optimizer.state_dict()["state"], plain_optimizer.state_dict()["state"], rtol=0, atol=0)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32, torch.float64], ids=str)
def test_steps_that_change_nothing_are_an_update_of_zeros(model: nn.Module, node: FakeNode, dtype: torch.dtype) -> None:
    base_N = np.random.default_rng(0).normal(size=node.elements).astype(np.float32)
    model.to(dtype)

    with rounds_in_background(node, base_N, rounds=2, outer_step=ignore_update) as updates:
        optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=0.0), DILOCO)
        while not optimizer.is_finished:
            train_one_step(model, optimizer)

    assert len(updates) == 2
    for update_N in updates:
        np.testing.assert_array_equal(update_N, np.zeros_like(base_N))


def test_bfloat16_update_contains_the_steps_but_no_rounding_error(model: nn.Module, node: FakeNode) -> None:
    base_N = np.full(node.elements, 1.003, np.float32)  # bfloat16 rounds this to 1.0
    model.to(torch.bfloat16)
    step_length = 0.25

    with rounds_in_background(node, base_N, rounds=1, outer_step=ignore_update) as updates:
        optimizer = node.wrap(model, torch.optim.SGD(model.parameters(), lr=step_length), DILOCO)
        while not optimizer.is_finished:
            for parameter in model.parameters():
                parameter.grad = torch.ones_like(parameter)
            optimizer.step()

    np.testing.assert_array_equal(updates[0], np.full_like(base_N, INNER_STEPS * step_length))
