"""One peer of a heat. Both contestants step in this loop, at the same pace and on the same batches."""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import nn

from peers.models.loss import causal_loss
from swarm.clock import process_s
from swarm.vector.grid import Vector
from tests.lab.race.course import BATCH, DURATION_S, LENGTH, STEP_S, Course

SCORED_AT_S = tuple(DURATION_S * part / 40 for part in (*range(4, 28, 4), *range(28, 41, 1)))
"""Closer together near the end, where the curves reach the target."""
_OPTIMIZER_S = 0.1 * STEP_S
"""The end of a step that is left to the optimizer. Gradients do not exist earlier."""


@dataclass(frozen=True, kw_only=True)
class Participant:
    """One peer's place in a heat."""

    course: Course
    rank: int
    address: str
    folder: Path
    """The heat's own."""
    first: Callable[[str], str]
    """Takes this peer's multiaddr, and returns that of the first peer once it has given one."""


class Contestant(Protocol):
    def step(self, elapsed_s: float, loss: float) -> None:
        """Sets the rate, takes the model's gradients, and waits for the network if it must."""

    def weights(self) -> Vector:
        """A copy of the weights to be scored."""
        ...

    def figures(self) -> dict[str, Any]:
        """Counts of the contestant's exchanges."""
        ...


@dataclass
class Log:
    weights: list[Vector] = field(default_factory=list)
    """One for each of `SCORED_AT_S`."""
    steps: int = 0
    overruns: int = 0
    """Steps whose gradients took longer than the pace allows."""
    figures: dict[str, Any] = field(default_factory=dict)


def train(participant: Participant, model: nn.Module, contestant: Contestant) -> Log:
    """Step at the pace of `STEP_S` until the race ends, and keep the weights at each of `SCORED_AT_S`."""
    text = torch.frombuffer(bytearray(participant.course.train[participant.rank]), dtype=torch.uint8)
    windows = text.unfold(0, LENGTH + 1, LENGTH).long()
    order = torch.randperm(len(windows), generator=torch.Generator().manual_seed(participant.rank))
    log = Log()
    start_s = process_s()
    began_s = 0.0

    def now_s() -> float:
        return process_s() - start_s

    while len(log.weights) < len(SCORED_AT_S):
        loss = causal_loss(model, windows[order[log.steps * BATCH :][:BATCH]])
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), participant.course.charter.training.recipe.max_grad_norm)
        spare_s = began_s + STEP_S - _OPTIMIZER_S - now_s()
        log.overruns += spare_s < 0
        time.sleep(max(0.0, spare_s))
        before = contestant.weights()
        contestant.step(began_s, loss.item())
        model.zero_grad()
        stepped_s = now_s()
        log.weights += [before for at_s in SCORED_AT_S[len(log.weights) :] if at_s < stepped_s]
        log.steps += stepped_s <= DURATION_S
        began_s = max(began_s + STEP_S, stepped_s)
        time.sleep(max(0.0, began_s - now_s()))
    log.figures = contestant.figures()
    return log
