"""Tests that a run of `found --mode gradient` makes the steps of a plain data-parallel loop, with its optimizer."""

import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.memory_network import run_virtual
from peers.founding.options import RunOptions
from swarm.diloco.gradients import GradientSum
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.vector.flatten import gather, named_parameters, scatter, tensor_spans
from tests import simulation
from tests.charters import lone_founders_charter, shrink_charter
from tests.simulated.steering import roll_back
from tests.simulated.swarm_helpers import finish_and_check, round_context, start_peers
from tests.simulation import FakeTrainer, Simulation, initial_weights

CHUNKS = 3
CHUNK_ELEMENTS = 256
ELEMENTS = CHUNKS * CHUNK_ELEMENTS
STEPS = 12
BATCH_SIZE = 64
TRAINERS = (1, 2, 3, 4)
MakeOptimizer = Callable[[nn.Module], torch.optim.Optimizer]
History = Callable[[Simulation], Awaitable[None]]


def make_model() -> nn.Module:
    """Return a model of `ELEMENTS` parameters, whose tensors cross the chunks' borders and include a frozen one."""
    model = nn.Sequential(nn.Linear(22, 24), nn.Tanh(), nn.Linear(24, 9, bias=False))
    model[0].bias.requires_grad_(False)
    return model


def make_adamw(model: nn.Module) -> torch.optim.Optimizer:
    groups = [{"params": model[2].parameters(), "weight_decay": 0.0}, {"params": model[0].parameters()}]
    return torch.optim.AdamW(groups, betas=(0.9, 0.99), weight_decay=0.5)


def make_adam(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.Adam(model.parameters(), weight_decay=0.01)


def make_sgd(model: nn.Module) -> torch.optim.Optimizer:
    groups = [{"params": model[0].parameters(), "nesterov": True}, {"params": model[2].parameters()}]
    return torch.optim.SGD(groups, momentum=0.9, weight_decay=0.1)


def backward(model: nn.Module, optimizer: torch.optim.Optimizer, step: int, trainers: Sequence[int]) -> None:
    """Set a step's rate, with a warm-up and a cosine decay, and compute the gradients of these trainers' batches."""
    for group in optimizer.param_groups:
        group["lr"] = 0.01 * min(1, (step + 1) / 3) * (1 + math.cos(math.pi * step / STEPS))
    generators = [torch.Generator().manual_seed(100 * step + trainer) for trainer in trainers]
    inputs = torch.cat([torch.randn(BATCH_SIZE, 22, generator=generator) for generator in generators])
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(inputs), inputs[:, :9].argmax(1)).backward()


class LoopTrainer(FakeTrainer):
    """Sends the gradient of its own batch. The simulation seeds it with the peer's number."""

    def __init__(self, make_optimizer: MakeOptimizer, seed: int, seconds: Callable[[], float]) -> None:
        super().__init__(seed, seconds)
        self._number = seed
        self._model = make_model()
        self._optimizer = make_optimizer(self._model)

    def make_update(self, head: Head) -> Update:
        parameters = named_parameters(self._model)
        gradients = GradientSum(self._optimizer, tensor_spans(parameters), declares_optimizer=True)
        update_N = np.zeros(ELEMENTS, np.float32)
        if not self._has_stepped:  # the node has kept this trainer's gradient over a record without updates
            return Update(update_N, tokens=0, optimizer=self._settings)

        scatter(head.base_N, parameters)
        step = 0 if head.step_settings is None else head.step_settings.global_steps
        backward(self._model, self._optimizer, step, [self._number])
        gradients.end_step()
        gradients.write_update(update_N, 1, head.base_N)
        self._settings = gradients.settings
        return Update(update_N, tokens=1, optimizer=self._settings)


async def start_all(sim: Simulation) -> None:
    await start_peers(sim, TRAINERS)


async def kill_one_and_add_one(sim: Simulation) -> None:
    await start_peers(sim, TRAINERS[:-1])
    await sim.until_round(4)
    sim.kill(2)
    await sim.start(TRAINERS[-1])


async def roll_back_midway(sim: Simulation) -> None:
    for number in TRAINERS:
        await sim.start(number, training_s=lambda: 10.0)  # so that the run outlasts the founder's command
    await sim.until_round(7)
    restart = await roll_back(sim, 6, or_earlier=True)
    assert restart.round > 1, "the optimizer has a state to restore"


async def start_one_ten_times_slower(sim: Simulation) -> None:
    for number in TRAINERS[:-1]:
        await sim.start(number, training_s=lambda: 1.0)
    await sim.start(TRAINERS[-1], training_s=lambda: 10.0)


async def train_in_swarm(codec: str, history: History) -> tuple[np.ndarray, list[list[int]]]:
    """Return the final base, and the trainers of each step. `history` starts the trainers, and may disturb the run."""
    options = RunOptions(name="gradients", config_json="{}", mode="gradient", is_open=True, codec=codec)
    sim = Simulation(shrink_charter(lone_founders_charter(options), CHUNKS, CHUNK_ELEMENTS), rounds=STEPS)
    await sim.start(0, trains=False)
    await history(sim)
    await sim.until_round(STEPS)

    number_of = {peer.id: peer.number for peer in sim.peers.values()}
    records = [sim.decided(0, round_number) for round_number in range(1, STEPS + 1)]
    trainers_by_step = [
        sorted(number_of[decided.roster.peers[index]] for index in decided.roster.trainers)
        for decided in records
        if not decided.value.keeps_base
    ]
    head = round_context(sim, 1).head
    base_N = head.base_N[:].copy()
    if head.voter_set.term:  # the invariants would take the votes of the abandoned rounds for a fork
        await sim.finish()
    else:
        await finish_and_check(sim)
    assert not sim.errors
    return base_N, trainers_by_step


def train_with_torch(make_optimizer: MakeOptimizer, trainers_by_step: Sequence[Sequence[int]]) -> np.ndarray:
    model = make_model()
    optimizer = make_optimizer(model)
    weights_N = initial_weights(ELEMENTS)
    scatter(weights_N, named_parameters(model))
    for step, trainers in enumerate(trainers_by_step):
        backward(model, optimizer, step, trainers)
        optimizer.step()
    gather(named_parameters(model), weights_N)
    return weights_N


@pytest.mark.parametrize(
    ("make_optimizer", "codec", "max_error"),
    [
        (make_adamw, "float32", 1e-5),
        (make_adam, "float32", 1e-5),
        (make_sgd, "float32", 1e-4),
        (make_adamw, "int8", 0.03),
    ],
)
def test_four_peers_make_the_steps_of_one_loop_with_all_their_batches(
    make_optimizer: MakeOptimizer, codec: str, max_error: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(simulation, "FakeTrainer", partial(LoopTrainer, make_optimizer))

    base_N, trainers_by_step = run_virtual(train_in_swarm(codec, start_all))

    assert trainers_by_step[-STEPS // 2 :] == [list(TRAINERS)] * (STEPS // 2)
    assert relative_error(base_N, train_with_torch(make_optimizer, trainers_by_step)) < max_error


def test_steps_go_on_with_the_batches_of_those_who_are_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simulation, "FakeTrainer", partial(LoopTrainer, make_adamw))

    base_N, trainers_by_step = run_virtual(train_in_swarm("float32", kill_one_and_add_one))

    assert [1, 2, 3] in trainers_by_step
    assert trainers_by_step[-1] == [1, 3, 4]
    assert relative_error(base_N, train_with_torch(make_adamw, trainers_by_step)) < 1e-5


@pytest.mark.parametrize("history", [roll_back_midway, start_one_ten_times_slower])
def test_no_step_has_a_gradient_or_a_moment_of_other_weights(history: History, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(simulation, "FakeTrainer", partial(LoopTrainer, make_adamw))

    base_N, trainers_by_step = run_virtual(train_in_swarm("float32", history))

    assert len(trainers_by_step) > STEPS // 2
    assert relative_error(base_N, train_with_torch(make_adamw, trainers_by_step)) < 1e-5


def relative_error(base_N: np.ndarray, expected_N: np.ndarray) -> float:
    """Return the distance to the expected weights, as a share of how far training has moved those."""
    return float(np.linalg.norm(base_N - expected_N) / np.linalg.norm(expected_N - initial_weights(ELEMENTS)))
