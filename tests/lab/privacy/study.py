"""Three members tune one adapter with the trainer's private steps, and average by the codes of secure sums.

All run in one process, on one copy of the model. The run without privacy draws examples in the same way, and neither
clips them nor adds noise.

Shapes: P members, N elements of the adapter, T tokens of a conversation.
"""

import sys
import tempfile
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch

from peers.data.masks import count_targets
from peers.machine.accelerator import cpu
from peers.models.loss import single_sequence_loss
from peers.models.model import load_vector, vector_parameters
from peers.privacy.account import ACCOUNT, Account, Charge, epsilon_of
from peers.privacy.examples import Examples, PoissonSampler, sample_rate
from peers.privacy.gradients import PerSample
from peers.privacy.keystream import Keystream
from peers.training.inner_optimizer import inner_optimizer
from peers.training.learning_rate import share_at
from peers.training.private_loop import PrivateSteps, private_hyperparameters
from peers.training.updater import Updater
from swarm.charter.manifest import Charter, Nesterov, SecureSum, Training
from swarm.sovereignty.privacy import Budget, Spent
from swarm.vector.flatten import gather
from swarm.vector.grid import Vector
from tests.lab.privacy.sums import SecureMeans

MAX_GRAD_NORM = 1.0


@dataclass(frozen=True)
class Tuned:
    base_N: Vector
    errors: list[float]
    """Of each round's secure mean."""
    spent: list[Spent]
    """Each member's last receipt; empty without privacy."""


@dataclass(frozen=True)
class Study:
    """Tunes one adapter from the weights `first_N`, with or without differential privacy."""

    charter: Charter
    rounds: int
    model: Any
    first_N: Vector
    members: Sequence[Examples]

    @property
    def steps(self) -> int:
        return self.rounds * self.charter.training.inner_steps

    @property
    def rates(self) -> list[float]:
        return [sample_rate(len(examples), self.charter.training.batch_size) for examples in self.members]

    def budget(self, epsilon: float) -> Budget:
        """Return the budget with the least noise, in hundredths, that lets every member make all steps."""
        delta = self.charter.privacy.delta
        rate = max(self.rates)
        noises = [hundredths / 100 for hundredths in range(30, 1000)]
        noise = noises[
            bisect_left(
                noises, -epsilon, key=lambda multiplier: -epsilon_of([Charge(multiplier, rate, self.steps)], delta)
            )
        ]
        return Budget("conversation", epsilon, delta, noise, MAX_GRAD_NORM)

    def without_privacy(self) -> Tuned:
        per_sample = PerSample(self.model, single_sequence_loss(self.model))
        training = self.charter.training

        def gradient_of(examples: Examples, rate: float) -> Callable[[], None]:
            draw = PoissonSampler(examples, rate, Keystream()).draw
            return lambda: per_sample.set_gradient(per_sample.clipped_sum(draw(), 1e30) / training.batch_size)

        return Tuned(*self._rounds(training, list(map(gradient_of, self.members, self.rates, strict=True))), [])

    def privately(self, budget: Budget) -> Tuned:
        training, _ = private_hyperparameters(self.charter.training)
        with tempfile.TemporaryDirectory() as folder:
            steps = [
                PrivateSteps(self.model, examples, training, budget, Account(Path(folder, f"{number}-{ACCOUNT}")))
                for number, examples in enumerate(self.members)
            ]
            outcome = self._rounds(training, [member_steps.gradient for member_steps in steps])
        return Tuned(*outcome, [member_steps.receipt(training.inner_steps).spent for member_steps in steps])

    def loss(self, base_N: Vector, held_out: Sequence[Examples]) -> dict[str, Any]:
        """Nats for each token of the answers: of all members together, and of each."""
        load_vector(self.model, base_N)
        loss = single_sequence_loss(self.model)
        sums_P2 = np.zeros((len(held_out), 2))
        with torch.no_grad():
            for examples, sums_2 in zip(held_out, sums_P2, strict=True):
                for number in range(len(examples)):
                    tokens_1T = torch.from_numpy(examples.tokens(number, 0)[None])
                    sums_2 += int(count_targets(tokens_1T)) * np.array([float(loss(self.model, tokens_1T)), 1])
        nats, targets = sums_P2.sum(axis=0).tolist()
        return {"loss": round(nats / targets, 4), "by_member": (sums_P2[:, 0] / sums_P2[:, 1]).round(4).tolist()}

    def _rounds(self, training: Training, gradients: Sequence[Callable[[], None]]) -> tuple[Vector, list[float]]:
        """Train all rounds with one gradient function for each member. Return the last base and the means' errors."""
        rule = self.charter.aggregation
        outer = self.charter.outer
        assert isinstance(rule, SecureSum)
        assert isinstance(outer, Nesterov)
        assert not outer.momentum
        inners = [inner_optimizer(self.model, training) for _ in gradients]
        means = SecureMeans(rule)
        base_N = self.first_N.copy()
        weights_PN = np.empty((len(inners), base_N.size), np.float32)
        for number in range(1, self.rounds + 1):
            for inner, gradient, weights_N in zip(inners, gradients, weights_PN, strict=True):
                load_vector(self.model, base_N)
                updater = Updater(self.model, inner, training, cpu())
                for step in range(training.inner_steps):
                    gradient()
                    for group in inner.param_groups:
                        group["lr"] = training.inner_lr * share_at(training, self.charter.lr_decay, number, step)
                    updater.step()
                gather(vector_parameters(self.model), weights_N)
            base_N -= np.float32(outer.lr) * means.mean(base_N - weights_PN)
            print(f"round {number} of {self.rounds}", file=sys.stderr, flush=True)
        return base_N, [round(error, 4) for error in means.errors]
