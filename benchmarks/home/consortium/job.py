"""Simulates a cluster's jobs around the real `peers.cluster.job`, and accounts for the time of their GPUs.

A job starts up, reads its last checkpoint, and trains. Every hour it copies a checkpoint to its hosts' memory, and
writes that in the background. When it is *warned* of its time limit, it writes a last checkpoint and ends. The next job
starts after a wait in the queue. The same jobs also run *alone*, without Tapestry, and then lose no step at all.

N is the number of elements in the simulated vector.
"""

# pyright: reportPrivateUsage=false
import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.home.consortium import setup as assumed
from benchmarks.home.consortium.figures import Activity
from benchmarks.home.consortium.processes import Thread, sleep
from benchmarks.home.consortium.setup import ConsortiumSetup
from benchmarks.home.consortium.site import Site, SiteProcess
from benchmarks.home.day import HOUR_S, MINUTE_S
from peers.cluster.engine import Engine
from peers.cluster.job import Gateway
from peers.gateway.tensors import CheckpointTensors, TensorRows
from swarm.chain.run import Run
from swarm.clock import monotonic_s

PROBE_LOSSES = [2.0, 3.0]
"""The losses that every job and every gateway computes."""
_ATTENTION_ROWS = 2
_FLOAT_BYTES = 4


class JobTimes:
    """The time that one member's jobs have spent on each activity. Time in the queue does not count."""

    def __init__(self) -> None:
        self._seconds = defaultdict[Activity, float](float)
        self._activity: Activity | None = None
        self._since_s = 0.0

    def switch(self, activity: Activity | None) -> None:
        """Begin another activity, or with None a time without a job."""
        now_s = monotonic_s()
        if self._activity is not None:
            self._seconds[self._activity] += now_s - self._since_s
        self._activity = activity
        self._since_s = now_s

    def take(self) -> dict[Activity, float]:
        """Return the seconds of each activity since the last call."""
        self.switch(self._activity)
        seconds = dict(self._seconds)
        self._seconds.clear()
        return seconds


@dataclass(frozen=True, kw_only=True)
class Schedule:
    """What a member's jobs have in common, with Tapestry or alone."""

    setup: ConsortiumSetup
    step_s: float
    first_warning_s: float
    """The time from the first job's first step until it is warned."""


class Jobs:
    """One member's jobs, one after the other, as they run alone."""

    def __init__(self, schedule: Schedule, site: Site) -> None:
        self._schedule = schedule
        self._setup = schedule.setup
        self._site = site
        self.times = JobTimes()
        self.steps = 0
        self.requeues = 0
        self.has_stepped = False
        """Whether the latest job has begun a step."""
        self.has_begun = asyncio.Event()
        """Set at the first job's first step, with which the measurement begins."""
        self._warning_s = math.inf
        self._time_limit: asyncio.Timeout
        self._checkpoint_writer: Thread | None = None

    async def run(self) -> None:
        """Run jobs and requeue them, until cancelled."""
        while True:
            self._checkpoint_writer = None
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(None) as self._time_limit:
                        await SiteProcess(self._site).run(self._run_job)
            finally:
                self.times.switch(None)
            self.has_stepped = False
            self.requeues += 1
            await asyncio.sleep(self._setup.queue_minutes * MINUTE_S)

    def _run_job(self) -> None:
        if self.has_begun.is_set():
            self._warn_in(self._setup.job_hours * HOUR_S - assumed.warning_seconds(self._setup))
            self.times.switch("starting")
            sleep(assumed.START_UP_S)
        self._train()

    def _warn_in(self, seconds: float) -> None:
        self._warning_s = monotonic_s() + seconds
        self._time_limit.reschedule(self._warning_s + assumed.warning_seconds(self._setup))

    def _train(self) -> None:
        self._train_with(next_step=lambda: not self._is_warned(), count_step=lambda: None)

    def _is_warned(self) -> bool:
        return monotonic_s() >= self._warning_s

    def _train_with(self, next_step: Callable[[], bool], count_step: Callable[[], None]) -> None:
        """Read the last checkpoint, make steps for as long as `next_step` allows, and write a checkpoint."""
        checkpoint_bytes = assumed.checkpoint_bytes(self._setup)
        if self.has_begun.is_set():
            self._site.use_folder(checkpoint_bytes)

        while next_step():
            if not self.has_begun.is_set():
                self.times.take()
                self._warn_in(self._schedule.first_warning_s)
                self.has_begun.set()
            self.has_stepped = True
            self.times.switch("computing")
            checkpoints_left = self._checkpoints_left()
            sleep(self._schedule.step_s)
            self.steps += 1
            count_step()

            if self._checkpoints_left() < checkpoints_left:
                self._stage_checkpoint(checkpoint_bytes)
                self._checkpoint_writer = Thread(target=partial(self._site.use_folder, checkpoint_bytes))
                self._checkpoint_writer.start()

        self._stage_checkpoint(checkpoint_bytes)
        self._site.use_folder(checkpoint_bytes)

    def _checkpoints_left(self) -> int:
        """Return the number of hourly checkpoints that are still to come. They are counted back from the warning."""
        return max(0, math.floor((self._warning_s - monotonic_s()) / assumed.CHECKPOINT_EVERY_S))

    def _stage_checkpoint(self, size_bytes: float) -> None:
        self.times.switch("checkpointing")
        if self._checkpoint_writer is not None:
            self._checkpoint_writer.join()
        self._site.copy(size_bytes)


class JobsInRun(Jobs):
    """The same jobs, as they obey the gateway of a folder."""

    def __init__(
        self, schedule: Schedule, site: Site, run: Run, folder: Path, number: int, on_step: Callable[[], None]
    ) -> None:
        super().__init__(schedule, site)
        self._run = run
        self._folder = folder
        self._on_step = on_step
        self._random = np.random.default_rng((schedule.setup.seed, number))
        self.stall: Activity = "waiting"
        """The reason for which the job would now stand still."""

        # Updates get the size that the charter expects. Half of their variance is common to all members.
        assert run.secure is not None
        step_rms = run.secure.initial_rms / math.sqrt(2 * run.charter.training.inner_steps)
        self._noise = np.random.default_rng(0).standard_normal(2 * run.grid.elements, np.float32) * np.float32(step_rms)

    def _train(self) -> None:
        weights_N = np.zeros(self._run.grid.elements, np.float32)
        engine = _TimedEngine(self._run, torch.from_numpy(weights_N), self._site, self._schedule.step_s)
        training = self._run.charter.training
        self.stall = "loading"

        def next_step() -> bool:
            self.times.switch(self.stall)
            may_step = gateway.next_step()
            if self.stall == "loading":
                self.stall = "waiting"
            return may_step

        def count_step() -> None:
            common_random = np.random.default_rng(int(monotonic_s() / self._schedule.step_s))
            for random in (common_random, self._random):
                start = random.integers(weights_N.size)
                np.add(weights_N, self._noise[start : start + weights_N.size], out=weights_N)
            gateway.count_step(training.batch_size * training.sequence_length, PROBE_LOSSES[0])
            self._on_step()

        with _ObservedGateway(self._folder, engine, self) as gateway:
            self._train_with(next_step, count_step)
            self.stall = "leaving"
            self.times.switch(self.stall)


class _ObservedGateway(Gateway):
    """The job's real connection to its gateway, which also tells from the orders why the job stands still."""

    def __init__(self, folder: Path, engine: Engine, jobs: JobsInRun) -> None:
        super().__init__(folder, engine)
        self._jobs = jobs

    def _has_leave_file(self) -> bool:
        return self._jobs._is_warned()

    def _answer(self, order: dict[str, Any]) -> None:
        jobs = self._jobs
        verb = order["verb"]
        if verb == "check":
            jobs.stall = "loading"
        elif verb == "stash":
            jobs.stall = "scoring"
        jobs.times.switch("exchanging" if jobs.stall == "waiting" else jobs.stall)
        jobs._site.spend(assumed.ORDER_S)
        super()._answer(order)
        if verb == "restore":
            jobs.stall = "waiting"
        jobs.times.switch(jobs.stall)


class _TimedEngine(Engine):
    """A model whose tensors are views of a vector, and whose forward passes take virtual time."""

    def __init__(self, run: Run, weights_N: Tensor, site: Site, step_s: float) -> None:
        model = nn.Module()
        for rows in describe_tensors(run).shared:
            *path, name = rows.name.split(".")
            module = model
            for key in path:
                if not hasattr(module, key):
                    module.add_module(key, nn.Module())
                module = module.get_submodule(key)
            module.register_parameter(name, nn.Parameter(weights_N[rows.in_vector].view(rows.shape)))

        def forward(*_: object) -> Sequence[float]:
            site.spend(assumed.FORWARD_STEPS * step_s)
            return PROBE_LOSSES

        super().__init__(model, [], token_losses=forward, held_out=forward, precision="bfloat16")
        self._site = site
        self._model_bytes = _FLOAT_BYTES * len(weights_N) * site.element_factor

    def stash(self) -> None:
        self._site.copy(self._model_bytes)
        super().stash()

    def restore(self) -> None:
        self._site.copy(self._model_bytes)
        super().restore()


def describe_tensors(run: Run) -> CheckpointTensors:
    """Return a model for the simulated vector: one large matrix, and the attention that the gateway's probe changes."""
    width = run.grid.chunk_elements
    rows = run.grid.chunks - _ATTENTION_ROWS
    shared = [
        TensorRows.all_of("layers.0.weight", (rows, width)),
        TensorRows.all_of("layers.1.attention.weight", (_ATTENTION_ROWS, width), offset=rows * width),
    ]
    return CheckpointTensors(shared, fixed={})
