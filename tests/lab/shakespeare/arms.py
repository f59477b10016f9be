"""Lists the lab's arms, and runs them. An *arm* is one way to train, with one run for each seed or length.

Runs in a single process go through a pool, one on each core. Those with four peers get the whole machine, one after
the other, because Tapestry's rounds follow the clock.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from benchmarks.harness import BenchError, print_progress
from benchmarks.scaling.pool import Pool
from swarm.charter import files
from tests.lab.shakespeare.alone import Alone
from tests.lab.shakespeare.isolation import run_isolated
from tests.lab.shakespeare.measuring import Outcome, Usage
from tests.lab.shakespeare.recipes import Muon, NanoGpt
from tests.lab.shakespeare.simulated import Simulated
from tests.lab.shakespeare.task import PEERS, Task
from tests.lab.shakespeare.tuning import SPACES, Search, tune
from tests.lab.shakespeare.verdict import ALONE_WORTHS
from tests.lab.shakespeare.with_ddp import Ddp
from tests.lab.shakespeare.with_hivemind import Hivemind
from tests.lab.shakespeare.with_tapestry import BuiltIn, OwnLoops
from tests.lab.shakespeare.with_torchft import Torchft

_SPACE_BY_ARM = {"alone-muon": "ddp", "ddp-muon": "ddp", "torchft": "torchft", "hivemind": "hivemind"}
_AFTER_BUILT_IN = ("simulator", "bare-loop")
"""The arms that take their settings from the runs of `built-in`."""


@dataclass
class Lab:
    """Runs arms, and collects their results."""

    task: Task
    seeds: Sequence[int]
    pool: Pool
    folder: Path
    """Where finished runs are kept."""
    searches: dict[str, Search] = field(default_factory=dict)
    outcomes: dict[str, list[Outcome]] = field(default_factory=dict)
    failed: list[str] = field(default_factory=list)

    async def run(self, arms: Sequence[str]) -> None:
        """Run these arms and what they need. An arm with four peers may fail without stopping the others."""
        spaces = sorted({_SPACE_BY_ARM[arm] for arm in arms if arm in _SPACE_BY_ARM})
        searches = await asyncio.gather(*(tune(SPACES[space], self.task, self.pool) for space in spaces))
        self.searches = dict(zip(spaces, searches, strict=True))

        needs_built_in = any(arm in _AFTER_BUILT_IN for arm in arms)
        needed = list(dict.fromkeys([*arms, "built-in"])) if needs_built_in else arms
        for arm in needed:
            jobs = self._jobs_with_peers(arm)
            try:
                for job in jobs:
                    outcome = run_isolated(job, f"{arm}, seed {job.task.seed}", self.folder)
                    self.outcomes.setdefault(arm, []).append(outcome)
            except BenchError as error:
                print_progress(str(error))
                self.failed.append(arm)

        await asyncio.gather(*map(self._run_in_pool, arms))

    def _jobs_with_peers(self, arm: str) -> list[Any]:
        tasks = [replace(self.task, seed=seed) for seed in self.seeds]
        match arm:
            case "ddp-nanogpt":
                return [Ddp(task, NanoGpt()) for task in tasks]
            case "own-loops":
                return [OwnLoops(task) for task in tasks]
            case "gradient":
                return [OwnLoops(tasks[0], ("--mode", "gradient"))]
            case "ddp-muon":
                best = self.searches["ddp"].best
                return [Ddp(task, replace(best, batch_size=best.batch_size // PEERS)) for task in tasks]
            case "torchft":
                return [Torchft(task, self.searches["torchft"].best) for task in tasks]
            case "hivemind":
                return [Hivemind(task, self.searches["hivemind"].best) for task in tasks]
            case "built-in":
                return [BuiltIn(task, "volunteers") for task in tasks]
            case "churn":
                return [BuiltIn(tasks[0], "volunteers with churn")]
            case "consortium":
                return [BuiltIn(task, "members") for task in tasks]
            case "secure":
                return [BuiltIn(task, "members", ("--secure",)) for task in tasks]
            case _:
                return []

    def _jobs_in_one_process(self, arm: str) -> list[Alone | Simulated]:
        task = replace(self.task, seed=self.seeds[0])
        lengths = [replace(task, tokens=task.tokens * worth // PEERS) for worth in ALONE_WORTHS]
        real_runs = self.outcomes.get("built-in", [])
        match arm:
            case "alone-nanogpt":
                return [Alone(length, NanoGpt()) for length in lengths]
            case "alone-muon":
                return [Alone(length, self.searches["ddp"].best) for length in lengths]
            case "bare-loop":
                return [Alone(task, recipe_of(real)) for real in real_runs[:1]]
            case "simulator":
                pairs = zip(self.seeds, real_runs, strict=False)  # a real run may have failed
                return [_simulation_of(real, replace(task, seed=seed)) for seed, real in pairs]
            case _:
                return []

    async def _run_in_pool(self, arm: str) -> None:
        jobs = self._jobs_in_one_process(arm)
        results = await asyncio.gather(*map(self.pool.result, jobs))
        for job, result in zip(jobs, results, strict=True):
            details = {"recipe": job.recipe} if isinstance(job, Alone) else {}
            usage = Usage(cpu_s=round(result.cpu_s, 1))
            outcome = Outcome(loss=result.scores[0], tokens=job.task.tokens, usage=usage, details=details)
            self.outcomes.setdefault(arm, []).append(outcome)


def recipe_of(real: Outcome) -> Muon:
    """Return the optimizer and the batch of a run's built-in trainers."""
    training = files.decode_toml(real.charter_toml).charter.training
    assert training.recipe.optimizer == "muon", "the rivals must get the built-in trainer's optimizer"
    return Muon(
        batch_size=training.batch_size,
        rate=training.inner_lr,
        momentum=training.recipe.muon_momentum,
        weight_decay=training.inner_weight_decay,
    )


def _simulation_of(real: Outcome, task: Task) -> Simulated:
    return Simulated(
        task=task,
        charter_toml=real.charter_toml,
        rounds=real.details["rounds"],
        delay_steps=real.details["delay_steps"],
    )
