"""Tests that in `gradient` mode, where peers send one gradient a round, two engines act as one AdamW on the mean."""

from collections.abc import Callable

import msgspec
import numpy as np
import pytest
import torch

from benchmarks.memory_network import run_virtual
from swarm.charter.manifest import AdamW, RateDecay, Training
from swarm.node.training.interface import Update
from swarm.storage.head import Head
from swarm.vector.digest import state_digest
from swarm.vector.grid import Grid
from tests import simulation
from tests.charters import consortium_charter
from tests.simulated.swarm_helpers import finish_and_check, round_context
from tests.simulation import FakeTrainer, Simulation, initial_weights

ELEMENTS = 600
CHUNK_ELEMENTS = 256
ROUNDS = 12
OUTER = AdamW(lr=0.01, weight_decay=0.1)


def gradient(base_N: np.ndarray, peer: int) -> np.ndarray:
    """Return the gradient of half the squared distance to the peer's own random target."""
    target_N = np.random.default_rng(peer).standard_normal(base_N.size).astype(np.float32)
    return base_N - target_N


class GradientTrainer(FakeTrainer):
    """Sends its gradient at the Shared Base as its update. The simulation seeds it with the peer's number."""

    def __init__(self, seed: int, seconds: Callable[[], float]) -> None:
        super().__init__(seed, seconds)
        self._peer = seed

    def make_update(self, head: Head) -> Update:
        return Update(gradient(head.base_N[:], self._peer), tokens=1)


async def train_in_swarm(codec: str) -> np.ndarray:
    charter = consortium_charter(genesis=2, elements=ELEMENTS, chunk_elements=CHUNK_ELEMENTS, codec=codec)
    initial_moments = [np.zeros(ELEMENTS, np.float32)] * 2
    digest = state_digest(Grid(ELEMENTS, CHUNK_ELEMENTS), initial_weights(ELEMENTS), initial_moments).hex()
    charter = msgspec.structs.replace(
        charter,
        training=Training(mode="gradient"),
        outer=OUTER,
        lr_decay=RateDecay(),
        model=msgspec.structs.replace(charter.model, state_digest=digest),
    )

    sim = Simulation(charter, rounds=ROUNDS)
    for number in range(2):
        await sim.start(number)
    await sim.until_round(ROUNDS)
    base_N = round_context(sim, 0).head.base_N[:].copy()

    await finish_and_check(sim)
    assert not sim.errors
    return base_N


def train_with_torch() -> np.ndarray:
    weights = torch.nn.Parameter(torch.from_numpy(initial_weights(ELEMENTS)))
    optimizer = torch.optim.AdamW(
        [weights], lr=OUTER.lr, betas=(OUTER.beta1, OUTER.beta2), eps=OUTER.eps, weight_decay=OUTER.weight_decay
    )
    for _ in range(ROUNDS):
        base_N = weights.detach().numpy()
        weights.grad = torch.from_numpy((gradient(base_N, peer=0) + gradient(base_N, peer=1)) / 2)
        optimizer.step()
    return weights.detach().numpy()


@pytest.mark.parametrize(("codec", "tolerance"), [("float32", 2e-6), ("int8", 0.02)])
def test_two_peers_are_one_adamw_on_the_mean_gradient(
    codec: str, tolerance: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """AdamW's steps are large even for tiny gradients, so int8 rounding shows where a gradient is near zero."""
    monkeypatch.setattr(simulation, "FakeTrainer", GradientTrainer)

    swarm_weights_N = run_virtual(train_in_swarm(codec))

    expected_N = train_with_torch()
    assert np.abs(expected_N - initial_weights(ELEMENTS)).max() > 0.05  # well above the tolerance
    assert np.abs(swarm_weights_N - expected_N).max() < tolerance
