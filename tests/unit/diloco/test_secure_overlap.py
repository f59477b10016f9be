"""A loop that trains on during secure sums: what it holds back, what it takes out again, and how far it runs ahead.

The test plays the node between the loop's steps. Each step lowers every weight by one, so every element of an update
equals the number of steps in it.
"""

import logging
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from swarm.charter.manifest import Training
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.node.training.messages import Account, Base, Finish, HeldBack, Idle, Release, Released, UpdateMade
from swarm.sovereignty.privacy import Receipt, Spent
from tests.unit.diloco.fake_node import ROUND_LIMIT_S, BackgroundScript, FakeNode, flatten_weights

ROUND_STEPS = 4
OVERLAPPED = Training(inner_steps=ROUND_STEPS, waits=False)
TWO_FRAGMENTS = Training(inner_steps=2 * ROUND_STEPS, fragments=2, waits=False)
SPENT = Spent(
    unit="sequence", epsilon=1.0, delta=1e-6, noise_multiplier=1.0, max_grad_norm=1.0, steps=3, accountant="made up"
)


@dataclass
class Loop:
    """A loop and its node, whose bases are all zeros."""

    model: nn.Module
    node: FakeNode
    training: Training = OVERLAPPED
    min_steps: int = 0

    def __post_init__(self) -> None:
        self.send_base(1)
        inner = torch.optim.SGD(self.model.parameters(), lr=1.0)
        self.optimizer = SwarmOptimizer(
            self.model, inner, self.node.trainer, self.node.shared, self.training, chunk_elements=8
        )
        self.node.receive_hello()

    def send_base(self, round_number: int, *, is_last_update: bool = False, **fields: Any) -> None:
        account = Account(round_limit_s=ROUND_LIMIT_S, min_steps=self.min_steps, is_last_update=is_last_update)
        fields = {"keeps_steps": True} | fields
        self.node.send(Base(round_number, account=account, is_secure=True, **fields))

    def train(self, steps: int) -> None:
        for _ in range(steps):
            for parameter in self.model.parameters():
                parameter.grad = torch.ones_like(parameter)
            self.optimizer.step()

    def receive_update(self) -> tuple[float, int | None]:
        """Return the steps that the next update holds, and those that its message states."""
        update_F = self.node.receive_update()
        return float(update_F[0]), self.node.update_messages[-1].fragment_steps


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("training", [OVERLAPPED, TWO_FRAGMENTS], ids=["whole model", "fragments"])
def test_a_spent_update_leaves_the_weights_and_later_steps_stay(
    model: nn.Module, node: FakeNode, training: Training, dtype: torch.dtype
) -> None:
    loop = Loop(model.to(dtype), node, training)
    loop.train(ROUND_STEPS + 2)
    assert loop.receive_update() == (ROUND_STEPS, ROUND_STEPS)

    loop.send_base(1)  # the sum has failed
    loop.train(1)

    weights_N = flatten_weights(model)
    assert weights_N[0] == -3
    if training.fragments > 1:
        assert weights_N[8] == -(ROUND_STEPS + 3), "the other fragment was in no sum"
    loop.train(1)
    assert loop.receive_update() == (ROUND_STEPS, ROUND_STEPS)


def test_a_hurried_loop_holds_a_short_update_back_until_it_has_enough_steps(model: nn.Module, node: FakeNode) -> None:
    loop = Loop(model, node, min_steps=3)
    node.send(Finish(1))

    loop.train(3)

    assert node.receive() == HeldBack(1)
    assert loop.receive_update() == (3, 3)


def test_held_back_steps_count_in_a_later_round(model: nn.Module, node: FakeNode) -> None:
    loop = Loop(model, node, min_steps=3)
    loop.train(1)
    node.send(Release())
    loop.send_base(2, seconds=0.0)

    loop.train(2)

    assert [node.receive(), node.receive()] == [Released(), HeldBack(2)]
    assert loop.receive_update() == (3, 3)


@pytest.mark.parametrize(("keeps_steps", "further_steps"), [(True, 2), (False, 1 + 6)])
def test_a_fragment_counts_the_steps_since_its_own_last_update(
    model: nn.Module, node: FakeNode, keeps_steps: bool, further_steps: int
) -> None:
    """A base that drops the steps also drops the one after which the loop reads it."""
    loop = Loop(model, node, TWO_FRAGMENTS)
    loop.train(ROUND_STEPS)
    loop.receive_update()

    loop.min_steps = 6
    loop.send_base(2, seconds=0.0, keeps_steps=keeps_steps)
    loop.train(further_steps)

    assert node.receive() == HeldBack(2)
    assert loop.receive_update() == (6, 6)


def test_a_loop_that_ends_keeps_short_last_steps_and_warns(
    model: nn.Module, node: FakeNode, caplog: pytest.LogCaptureFixture
) -> None:
    loop = Loop(model, node, min_steps=2)
    loop.train(1)

    with caplog.at_level(logging.WARNING):
        loop.optimizer.finish(is_secure=True)

    assert node.receive() == Idle(is_idle=True)
    assert "too few to hide" in caplog.text


@pytest.mark.parametrize(("is_last_update", "steps_ahead"), [(False, ROUND_STEPS), (True, 0)])
def test_a_private_loop_makes_no_more_steps_than_its_rounds_will_take(
    model: nn.Module, node: FakeNode, is_last_update: bool, steps_ahead: int
) -> None:
    loop = Loop(model, node)
    loop.optimizer.receipt = partial(Receipt, SPENT)
    loop.send_base(1, is_last_update=is_last_update)
    steps = 0

    def stop_once_the_loop_waits() -> Any:
        node.stop(np.zeros(node.elements, np.float32), round_number=1)
        return receive()

    receive = node.trainer.receive
    with pytest.MonkeyPatch.context() as patches:
        loop.train(1)  # this reads the base
        patches.setattr(node.trainer, "receive", stop_once_the_loop_waits)
        while not loop.optimizer.is_finished and steps < 10 * ROUND_STEPS:
            loop.train(1)
            steps += 1

    assert 1 + steps == ROUND_STEPS + steps_ahead
    update = node.receive()
    assert isinstance(update, UpdateMade)
    assert update.receipt == Receipt(SPENT, ROUND_STEPS)


def test_a_waiting_loop_follows_an_amendment_that_ends_the_waiting(model: nn.Module, node: FakeNode) -> None:
    loop = Loop(model, node, Training(inner_steps=ROUND_STEPS))

    def amend_after_first_update() -> None:
        loop.receive_update()
        loop.send_base(2, waits=False)

    with BackgroundScript(amend_after_first_update):
        loop.train(ROUND_STEPS)
    loop.train(ROUND_STEPS + 2)
    assert loop.receive_update() == (ROUND_STEPS, ROUND_STEPS)

    loop.send_base(3, waits=False)
    loop.train(ROUND_STEPS - 2)
    assert loop.receive_update() == (ROUND_STEPS, ROUND_STEPS)
