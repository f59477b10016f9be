"""A user's own loop with the run's inner optimizer, as in docs/start/own-loop.md."""

import copy
from contextlib import closing

import numpy as np
import torch
from torch import nn

from peers.training.inner_optimizer import inner_optimizer
from swarm.charter.manifest import Recipe, Training
from tests.unit.diloco.fake_node import BackgroundScript, FakeNode, flatten_weights, play_rounds

TRAINING = Training(inner_steps=3, inner_lr=0.01, recipe=Recipe(optimizer="muon", muon_momentum=0.8))
TOKENS = torch.arange(12)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, *, reloads: bool) -> None:
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5**step)
    for step in range(6):
        nn.functional.cross_entropy(model(TOKENS[:-1]), TOKENS[1:]).backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        if reloads and step == 1:
            saved = copy.deepcopy(optimizer.state_dict())
            optimizer.state.clear()
            optimizer.load_state_dict(saved)


def test_muon_steps_reloads_and_follows_a_scheduler_as_it_does_unwrapped() -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(12, 8), nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 12))
    alone = copy.deepcopy(model)
    first_N = flatten_weights(model)
    with (
        closing(FakeNode(first_N.size)) as node,
        BackgroundScript(lambda: play_rounds(node, first_N, 2, lambda base_N, update_N, _: base_N - update_N)),
    ):
        optimizer = node.wrap(model, inner_optimizer(model, TRAINING), TRAINING)
        train(model, optimizer, reloads=True)
    assert optimizer.final_round == 2
    assert "momentum_buffer" in optimizer.state[model[1].weight]
    assert "exp_avg" in optimizer.state[model[3].weight]
    assert {group["lr"] for group in optimizer.param_groups} == {0.01 * 0.5**6}

    train(alone, inner_optimizer(alone, TRAINING), reloads=False)
    np.testing.assert_allclose(flatten_weights(model), flatten_weights(alone), atol=1e-5)
    assert np.abs(flatten_weights(model) - first_N).max() > 0.01
