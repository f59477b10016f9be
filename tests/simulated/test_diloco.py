"""Real nodes, with the trainer's own bookkeeping of inner steps, compute what `swarm.diloco.algorithm` shows."""

import asyncio
from collections.abc import Callable, Sequence
from fractions import Fraction
from typing import Literal

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

from benchmarks.memory_network import run_virtual
from swarm.chain.run import Run
from swarm.charter.manifest import Nesterov, RateDecay, Training, Weights
from swarm.charter.needs import with_needs
from swarm.diloco.algorithm import DiLoCo, Replica
from swarm.diloco.inner_steps import InnerSteps
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.vector.flatten import named_parameters, tensor_spans, write_spans
from tests.simulation import ELEMENTS, FakeTrainer, Simulation, initial_weights, make_charter

PEERS = 3
ROUNDS = 6
STEPS = 3
SPEEDS = (1, 1, 2)
BATCH_TOKENS = Training().batch_size * Training().sequence_length


def learner(number: int) -> tuple[nn.Linear, Callable[[], None]]:
    """A model, and an inner step that pulls it towards this peer's own target."""
    model = nn.Linear(ELEMENTS, 1, bias=False)
    inner = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.5)
    target = torch.randn(1, ELEMENTS, generator=torch.Generator().manual_seed(number))

    def inner_step() -> None:
        (model.weight - target).square().sum().backward()
        inner.step()
        inner.zero_grad()

    return model, inner_step


class Learning(FakeTrainer):
    """Makes `delay_steps` of each round's steps before it gets the last round's base."""

    def __init__(self, number: int, run: Run, delay_steps: int) -> None:
        super().__init__(number, lambda: 1.0)
        model, self._inner_step = learner(number)
        self._fragments = run.fragments
        self._delay_steps = delay_steps
        self._speed = SPEEDS[number]
        self._weights = InnerSteps(tensor_spans(named_parameters(model)), initial_weights(ELEMENTS), run.fragments)
        self._weights.begin(initial_weights(ELEMENTS))

    def make_update(self, head: Head) -> Update:
        update_N = np.empty(ELEMENTS, np.float32)
        for step in range(STEPS):
            if head.round and step == self._delay_steps:
                self._weights.follow(head.base_N[:].copy(), [self._fragments.of_round(head.round)])
            for _ in range(self._speed):
                self._inner_step()
        self._weights.take_update(
            self._fragments.of_round(head.round + 1), update_N, keeps_training=self._delay_steps > 0
        )
        return Update(update_N, BATCH_TOKENS * STEPS * self._speed)


@pytest.mark.parametrize(
    ("fragments", "delay_steps", "layout"),
    [(1, 0, "strided"), (1, 2, "strided"), (2, 0, "strided"), (2, 2, "strided"), (2, 2, "contiguous")],
)
@pytest.mark.parametrize(
    ("codec", "share", "schedule"),
    [("float32", 1e-6, "constant"), ("int8", 1e-2, "constant"), ("float32", 1e-6, "adaptive")],
)
def test_a_swarm_computes_the_base_of_the_algorithm(
    monkeypatch: pytest.MonkeyPatch,
    fragments: int,
    delay_steps: int,
    layout: Literal["strided", "contiguous"],
    codec: str,
    share: float,
    schedule: Literal["constant", "adaptive"],
) -> None:
    """Real nodes add in another order and give chunks to other owners, so the rounding differs.

    One peer is twice as fast, and weighs twice as much. The others scale their updates up, and the outer rate
    follows the weights. The adaptive schedule fades from the third round on.
    """
    training = Training(
        inner_steps=STEPS * fragments, fragments=fragments, fragment_layout=layout, waits=not delay_steps
    )
    charter = make_charter(PEERS, codec=codec, chunk_elements=64)
    outer = Nesterov(lr=1.8, momentum=0.5, full_lr_peers=8, schedule=schedule)
    decay = RateDecay(from_round=3, rounds=40, tokens=30 * sum(SPEEDS) * STEPS * BATCH_TOKENS)
    charter = msgspec.structs.replace(charter, outer=outer, lr_decay=decay)
    run = Run(with_needs(msgspec.structs.replace(charter, training=training, weights=Weights(policy="tokens"))))
    monkeypatch.setattr("tests.simulation.FakeTrainer", lambda number, _: Learning(number, run, delay_steps))

    async def of_swarm() -> np.ndarray:
        sim = Simulation(run.charter, rounds=ROUNDS)
        peers = [await sim.start(number) for number in range(PEERS)]
        await asyncio.gather(*(peer.task for peer in peers))
        await sim.finish()
        sim.check()
        return peers[0].engine.head.base_N[:].copy()

    base_N = initial_weights(ELEMENTS)
    steps: dict[Replica, Callable[[], None]] = {}
    for number, speed in enumerate(SPEEDS):
        model, step = learner(number)
        write_spans(base_N, tensor_spans(named_parameters(model)))
        steps[Replica(str(number), model.weight.view(-1), Fraction(speed))] = step

    def inner_step(_round: int, ending: Sequence[Replica]) -> None:
        for replica in ending:
            steps[replica]()

    replicas = list(steps)
    diloco = DiLoCo(run=run, base_N=base_N, replicas=replicas, inner_step=inner_step, delay_steps=delay_steps)
    for number in range(1, ROUNDS + 1):
        diloco.round(number, replicas)
    diloco.outer_step()
    moved = np.linalg.norm(base_N - initial_weights(ELEMENTS))
    assert np.linalg.norm(run_virtual(of_swarm()) - base_N) < share * moved
