"""Simulates a PC's trainer for `tapestry bench home`. Its steps only let virtual time pass.

It has the timing of the real `SwarmOptimizer`, which reads its node's messages only between two steps. The values in
its updates come from `CommonGoal` below, or from a tiny real model (`learning.py`).

N is the number of elements in the simulated vector, and F that in the *fragment* of it that one round averages.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from benchmarks.home.log import Session
from benchmarks.home.scale import Scale
from peers.founding.throughput import step_seconds
from swarm.clock import monotonic_s
from swarm.net.tasks import Signal
from swarm.node.training.interface import Update
from swarm.node.training.round_length import another_step_fits
from swarm.storage.head import Head
from swarm.vector.grid import Fragments, Readable, Vector

_COPY_BYTES_PER_S = 1e9
"""The assumed rate for copying an update off the GPU, or a base onto it. The GPU makes no step meanwhile."""
_SHORTEST_STEP_S = 0.005
_MAX_SLEEPS_PER_ROUND = 50
"""Short steps are simulated several at a time, so that a round needs about this many timers at most."""
_PULL = np.float32(0.02)
"""The size of the goal's elements in `CommonGoal`, and the share of the way to it that an update covers."""
_NOISE = np.float32(3e-4)
"""The standard deviation of the noise that each peer adds to its update."""


class Updates(Protocol):
    """The source of the values in a simulated trainer's updates."""

    def make_update(self, round_number: int, base_N: Vector, steps: int) -> tuple[Vector, int]:
        """Return the update of a round's fragment after `steps` steps, and the steps that the PC claims for it."""
        ...

    def drop_steps(self) -> None:
        """Forget the local progress that has not been sent."""
        ...

    def work_on_spot_check(self, steps: int, step_s: float) -> float:
        """Work on a spot check alongside `steps` steps, and return the seconds that this takes."""
        ...


class CommonGoal:
    """Makes updates without a model. All peers pull towards one goal, because the guards would reject mere noise."""

    def __init__(self, fragments: Fragments, host: int) -> None:
        self._fragments = fragments
        self._random = np.random.default_rng(host)

    def make_update(self, round_number: int, base_N: Vector, steps: int) -> tuple[Vector, int]:
        places = self._fragments.chunk_slices(self._fragments.of_round(round_number))
        base_F = np.concatenate([base_N[in_vector] for in_vector, _ in places])
        goal_F = np.random.default_rng(round_number).standard_normal(base_F.size, np.float32) * _PULL
        update_F = (base_F - goal_F) * _PULL + self._random.standard_normal(goal_F.size, np.float32) * _NOISE
        return np.asarray(update_F, np.float32), steps

    def drop_steps(self) -> None:
        """Do nothing, because there is no local progress."""

    def work_on_spot_check(self, steps: int, step_s: float) -> float:
        return 0.0


@dataclass
class _Request:
    """The node's request for an update from a base."""

    round: int
    base_N: Vector
    since_s: float
    seconds: float | None
    """The update is due this long after `since_s`. With None, it is due after the charter's number of steps."""
    keeps_steps: bool
    """Whether the trainer keeps the steps that it has made since its last update."""
    update: asyncio.Future[Update]
    is_urgent: bool = False
    """Whether the node has asked for the update ahead of time."""


class _Pause:
    """The node's request to stop training and to let go of the base."""


class SimulatedTrainer:
    """One PC's simulated trainer. It implements the node's `Trainer` interface, and `run` stands for its process."""

    def __init__(
        self, scale: Scale, speed: float, session: Session, updates: Updates, progress: Callable[[int, float], None]
    ) -> None:
        self._updates = updates
        self._session = session
        self._progress = progress
        self._training = scale.real.charter.training
        self._step_tokens = self._training.batch_size * self._training.sequence_length
        self._step_s = max(_SHORTEST_STEP_S, step_seconds(scale.real.charter) / speed)
        self._copy_s = scale.fragment_bytes / _COPY_BYTES_PER_S
        self._inbox = deque[_Request | _Pause]()
        """The node's messages that the trainer has not read yet."""
        self._newest_request: _Request | None = None
        """The last request that the node has sent, which may still be in the inbox."""
        self._current_request: _Request | None = None
        """The request that the trainer works on."""
        self._changed = Signal()
        self._is_waiting = True
        self._steps = 0
        """The steps since the last update."""
        self._round = 0
        """The round whose base the trainer has loaded, or 0 before the first."""

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> asyncio.Future[Update]:
        update = asyncio.get_running_loop().create_future()
        self._newest_request = _Request(
            round=head.round + 1,
            base_N=head.base_N[:].copy(),
            since_s=monotonic_s(),
            seconds=seconds,
            keeps_steps=keeps_steps,
            update=update,
        )
        self._inbox.append(self._newest_request)
        self._changed.fire()
        return update

    async def release(self) -> None:
        if self._newest_request is not None and not self._newest_request.update.done():
            self.pause()
            while any(isinstance(message, _Pause) for message in self._inbox):
                await self._changed.wait()

    def pause(self) -> None:
        self._inbox.append(_Pause())
        self._changed.fire()

    def keep_training(self) -> None:
        self._is_waiting = False
        self._changed.fire()

    def finish(self) -> None:
        if self._newest_request is not None:
            self._newest_request.is_urgent = True

    async def score(self, base_N: Readable) -> None:
        return None

    async def run(self) -> None:
        """Read messages, make steps and hand over updates, until cancelled."""
        while True:
            if self._inbox:
                await self._read_message()
            elif self._current_request is not None and self._is_due(self._current_request):
                await self._hand_over(self._current_request)
            elif self._is_waiting:
                await self._changed.wait()
            else:
                await self._step()

    async def _read_message(self) -> None:
        match self._inbox.popleft():
            case _Pause():
                self._current_request = None
                self._is_waiting = True
                self._changed.fire()
            case _Request() as request:
                self._current_request = request
                self._is_waiting = False
                self._changed.fire()
                await self._load_base(request)

    async def _load_base(self, request: _Request) -> None:
        # A trainer that keeps its steps copies only the fragments that have changed since its last base.
        copied_fragments = self._training.fragments
        if request.keeps_steps and self._round:
            copied_fragments = min(copied_fragments, abs(request.round - self._round))
        await asyncio.sleep(copied_fragments * self._copy_s)
        self._round = request.round
        if not request.keeps_steps:
            self._steps = 0
            self._session.open_tokens = 0
            self._updates.drop_steps()

    def _is_due(self, request: _Request) -> bool:
        has_stepped = self._steps > 0
        if request.seconds == 0.0 or (has_stepped and request.is_urgent):
            return True
        if request.seconds is None:
            return self._steps >= self._training.round_steps
        if not has_stepped:
            return False
        elapsed_s = monotonic_s() - request.since_s
        return not another_step_fits(elapsed_s=elapsed_s, step_s=self._step_s, planned_s=request.seconds)

    async def _step(self) -> None:
        steps = max(1, int(self._training.round_seconds / _MAX_SLEEPS_PER_ROUND / self._step_s))
        tokens_per_s = self._step_tokens / self._step_s
        began_s = monotonic_s()
        try:
            await asyncio.sleep(steps * self._step_s)
        finally:
            self._session.add_training(began_s, monotonic_s(), tokens_per_s)
        self._steps += steps
        self._progress(self._steps * self._step_tokens, tokens_per_s)

        spot_check_s = self._updates.work_on_spot_check(steps, self._step_s)
        if spot_check_s:
            await asyncio.sleep(spot_check_s)

    async def _hand_over(self, request: _Request) -> None:
        await asyncio.sleep(self._copy_s)
        update_F, claimed_steps = self._updates.make_update(request.round, request.base_N, self._steps)
        tokens = claimed_steps * self._step_tokens
        self._steps = 0
        self._session.open_tokens = 0
        self._session.last_update_round = request.round
        self._session.last_update_tokens = tokens
        self._current_request = None
        self._is_waiting = self._training.waits
        if not request.update.done():
            request.update.set_result(Update(update_F, tokens, self._step_tokens / self._step_s, self._step_s))
