"""Defines the optimizers and schedules of the lab's plain PyTorch loops, and the step that all those loops make."""

import math
from collections.abc import Iterator
from typing import Any

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import nn

from peers.training.inner_optimizer import inner_optimizer
from peers.training.rate_schedule import share_by_tokens
from swarm.charter import manifest
from tests.lab.shakespeare.task import LENGTH, PEERS, Task, mean_loss

LOOP_SOURCES = (
    "tests.lab.shakespeare.recipes",
    "tests.lab.shakespeare.task",
    "peers.training.inner_optimizer",
    "peers.training.muon",
    "peers.training.rate_schedule",
)
"""The code that decides a plain loop's result. Other changes to Tapestry leave the rivals' kept results valid."""
_MAX_GRAD_NORM = 1.0
_SEQUENCES_BETWEEN_SYNCS = 48
"""What each peer of torchft or hivemind trains on between two averagings, which gives a full run 125 of them.

Tuning would always choose to average more often, whatever that costs in bytes.
"""


class NanoGpt(msgspec.Struct, frozen=True, tag=True):
    """nanoGPT's recipe for CPUs: AdamW, a warm-up of 100 steps, and a cosine decay to a tenth of the rate."""

    batch_size: int = 12
    rate: float = 1e-3

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        matrices = [parameter for parameter in model.parameters() if parameter.ndim > 1]
        vectors = [parameter for parameter in model.parameters() if parameter.ndim == 1]
        groups = [{"params": matrices, "weight_decay": 0.1}, {"params": vectors, "weight_decay": 0.0}]
        return torch.optim.AdamW(groups, lr=self.rate, betas=(0.9, 0.99))

    def rate_at(self, step: int, steps: int) -> float:
        warmup_steps = min(100, steps // 5)  # only runs that are shortened with --tokens get less
        if step < warmup_steps:
            return self.rate * (step + 1) / warmup_steps
        progress = (step - warmup_steps) / (steps - warmup_steps)
        return self.rate * (0.55 + 0.45 * math.cos(math.pi * progress))


class Muon(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """The built-in trainer's optimizer and schedule, with the settings that a rival may tune."""

    batch_size: int
    rate: float
    momentum: float
    """Muon's momentum. It also limits that of AdamW, which steps the embeddings and vectors."""
    weight_decay: float = 0.1

    def optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return inner_optimizer(model, self._training(warmup_steps=0))

    def rate_at(self, step: int, steps: int) -> float:
        step_tokens = self.batch_size * LENGTH
        decay = manifest.RateDecay(tokens=steps * step_tokens)
        return self.rate * share_by_tokens(self._training(warmup_steps=steps // 50), decay, 1, step * step_tokens)

    def _training(self, warmup_steps: int) -> manifest.Training:
        recipe = manifest.Recipe(
            optimizer="muon",
            beta1=min(0.9, self.momentum),
            beta2=0.95,
            decays_vectors=False,
            warmup_steps=warmup_steps,
            muon_momentum=self.momentum,
        )
        return manifest.Training(
            batch_size=self.batch_size,
            sequence_length=LENGTH,
            inner_lr=self.rate,
            inner_weight_decay=self.weight_decay,
            recipe=recipe,
        )


class LocalMuon(Muon, frozen=True, kw_only=True):
    """Muon on each peer, and an outer step after every few steps. By default, that is the plain mean of the weights."""

    outer_lr: float = 1.0
    outer_momentum: float = 0.0

    @property
    def sync_steps(self) -> int:
        return max(1, _SEQUENCES_BETWEEN_SYNCS // self.batch_size)

    def peer_steps(self, task: Task) -> int:
        """Return the steps of each peer, which end with an averaging."""
        syncs = task.steps(PEERS * self.batch_size * self.sync_steps)
        return syncs * self.sync_steps

    def outer_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        has_momentum = self.outer_momentum > 0
        return torch.optim.SGD(model.parameters(), self.outer_lr, self.outer_momentum, nesterov=has_momentum)


Recipe = NanoGpt | Muon


def make_step(model: Any, optimizer: torch.optim.Optimizer, tokens_BL: NDArray[np.int64], rate: float) -> None:
    for group in optimizer.param_groups:
        group["lr"] = rate
    mean_loss(model, torch.from_numpy(tokens_BL)).backward()
    nn.utils.clip_grad_norm_(model.parameters(), _MAX_GRAD_NORM)
    optimizer.step()
    model.zero_grad()


def train(
    model: Any, optimizer: torch.optim.Optimizer, recipe: Recipe, batches: Iterator[NDArray[np.int64]], steps: int
) -> None:
    """Run one peer's whole loop. `optimizer` is the recipe's, or a wrapper of it."""
    for step in range(steps):
        make_step(model, optimizer, next(batches), recipe.rate_at(step, steps))
