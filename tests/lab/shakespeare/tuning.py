"""Tunes the rivals in simulation. A trial has half the tokens, and never reads the text that the lab scores.

Each setting has a *ladder* of values. The search takes the settings in turn, and moves along each ladder for as long as
the loss falls. Unlike `benchmarks.scaling.worth.tune`, it makes only one pass, which keeps the lab within its time.
For the same reason it begins at the best known settings. A peer's batch comes last, because a smaller one makes all
later trials slower.
"""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec.structs import replace

from benchmarks.scaling.pool import Job, Pool
from tests.lab.shakespeare.alone import Alone, LocalSteps
from tests.lab.shakespeare.recipes import LocalMuon, Muon
from tests.lab.shakespeare.task import Task

_RATES = (0.001, 0.002, 0.004, 0.008, 0.016, 0.032)
_MOMENTA = (0.0, 0.5, 0.8, 0.95)
_PEER_BATCHES = (4, 8, 16, 48)
"""At the smallest of these, Muon's step is already half the work, so a still smaller batch would be far slower."""


@dataclass(frozen=True)
class Space:
    """Where a search begins, and the values that it may try."""

    job: Callable[[Task, Any], Job]
    start: Muon
    ladders: dict[str, tuple[float, ...]]


SPACES = {
    # The batch is that of all ranks together, so one machine alone gets the same settings.
    "ddp": Space(
        Alone,
        Muon(batch_size=16, rate=0.016, momentum=0.8),
        {"rate": _RATES, "batch_size": (16, 32, 64, 128), "momentum": _MOMENTA},
    ),
    # Outer momentum multiplies the weight decay, and oscillates against a high inner momentum.
    "torchft": Space(
        LocalSteps,
        LocalMuon(batch_size=8, rate=0.016, momentum=0.5, weight_decay=0.03, outer_momentum=0.7),
        {
            "rate": _RATES,
            "outer_momentum": (0.0, 0.5, 0.7, 0.8, 0.9),
            "momentum": _MOMENTA,
            "outer_lr": (0.4, 0.7, 1.0, 1.4),
            "weight_decay": (0.01, 0.03, 0.1),
            "batch_size": _PEER_BATCHES,
        },
    ),
    "hivemind": Space(
        LocalSteps,
        LocalMuon(batch_size=8, rate=0.016, momentum=0.95),
        {"rate": _RATES, "momentum": _MOMENTA, "batch_size": _PEER_BATCHES},
    ),
}


class Search(msgspec.Struct, frozen=True):
    """The result of tuning one rival."""

    best: Muon
    at_ladders_end: list[str]
    """The settings for which a value beyond those tried might be better."""
    tried: list[tuple[Muon, float]]


async def tune(space: Space, task: Task, pool: Pool) -> Search:
    trial = Task(text=task.text, tokens=task.tokens // 2, seed=0, is_trial=True)

    async def loss_of(recipe: Muon) -> float:
        (loss,) = (await pool.result(space.job(trial, recipe))).scores
        return loss

    return await search(space, loss_of)


async def search(space: Space, loss_of: Callable[[Muon], Awaitable[float]]) -> Search:
    losses: dict[Muon, float] = {}

    async def remembered_loss(recipe: Muon) -> float:
        if recipe not in losses:
            losses[recipe] = await loss_of(recipe)
        return losses[recipe] if math.isfinite(losses[recipe]) else math.inf

    best = space.start
    for name, ladder in space.ladders.items():
        position = ladder.index(getattr(best, name))
        for direction in (1, -1):
            while 0 <= position + direction < len(ladder):
                neighbour = replace(best, **{name: ladder[position + direction]})
                # An equal loss does not end the search, which can thus leave a range of settings that all diverge.
                if await remembered_loss(neighbour) > await remembered_loss(best):
                    break
                best = neighbour
                position += direction

    at_end = [name for name, ladder in space.ladders.items() if getattr(best, name) in (ladder[0], ladder[-1])]
    return Search(best, at_end, list(losses.items()))
