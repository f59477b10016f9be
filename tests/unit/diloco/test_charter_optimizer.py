"""A user's own loop can use the inner optimizer that the run's charter names, as in docs/guides/frameworks.md.

Here that is Muon, which trains the hidden matrices itself, and leaves the embedding and the output layer to AdamW.
"""

import copy

import numpy as np
import pytest
import torch
from torch import nn

from peers.training.inner_optimizer import inner_optimizer
from swarm.charter.manifest import Recipe, Training
from tests.unit.diloco.fake_node import FakeNode, apply_whole_update, flatten_weights, rounds_in_background

TRAINING = Training(inner_steps=3, inner_lr=0.01, recipe=Recipe(optimizer="muon", muon_momentum=0.8))
ROUNDS = 2
STEPS = ROUNDS * TRAINING.inner_steps
TOKENS = torch.arange(12)


@pytest.fixture
def model() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(len(TOKENS), 8), nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, len(TOKENS)))


def train(model: nn.Module, optimizer: torch.optim.Optimizer, *, reloads_state: bool) -> None:
    """Train with a rate that halves in every step, and optionally save and reload the optimizer after the second."""
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5**step)
    for step in range(STEPS):
        nn.functional.cross_entropy(model(TOKENS[:-1]), TOKENS[1:]).backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if reloads_state and step == 1:
            saved_state = copy.deepcopy(optimizer.state_dict())
            optimizer.state.clear()
            optimizer.load_state_dict(saved_state)


def test_muon_steps_reloads_and_follows_a_scheduler_as_it_does_unwrapped(model: nn.Sequential, node: FakeNode) -> None:
    initial_N = flatten_weights(model)
    plain_model = copy.deepcopy(model)
    train(plain_model, inner_optimizer(plain_model, TRAINING), reloads_state=False)

    with rounds_in_background(node, initial_N, rounds=ROUNDS, outer_step=apply_whole_update):
        optimizer = node.wrap(model, inner_optimizer(model, TRAINING), TRAINING)
        train(model, optimizer, reloads_state=True)

    assert optimizer.final_round == ROUNDS
    assert "momentum_buffer" in optimizer.state[model[1].weight], "Muon trains the hidden layer"
    assert "exp_avg" in optimizer.state[model[3].weight], "AdamW trains the output layer"
    assert {group["lr"] for group in optimizer.param_groups} == {TRAINING.inner_lr * 0.5**STEPS}
    np.testing.assert_allclose(flatten_weights(model), flatten_weights(plain_model), atol=1e-5)
    assert np.abs(flatten_weights(model) - initial_N).max() > 0.01
