"""A simulated trainer, with the timing of `SwarmOptimizer` behind `NodeEnd`: it hears its node between steps."""

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from benchmarks.home.log import Session
from benchmarks.home.scale import Scale
from peers.founding.hyperparameters import step_seconds
from swarm.clock import monotonic_s
from swarm.net.tasks import Signal
from swarm.node.training.interface import Update
from swarm.node.training.round_length import another_fits
from swarm.storage.head import Head
from swarm.vector.grid import Fragments, Readable, Vector

_COPY_BYTES_PER_S = 1e9
"""Assumed rate at which a trainer takes an update off its GPU, or a base onto it. The GPU makes no step meanwhile."""
_SHORTEST_STEP_S = 0.005
_LOOKS_A_ROUND = 50
"""Shorter steps are simulated several at a time."""
_PULL, _NOISE = np.float32(0.02), np.float32(3e-4)


class Updates(Protocol):
    """Gives a trainer's updates their values."""

    def make(self, round_number: int, base_N: Vector, steps: int) -> tuple[Vector, int]:
        """The update of a round's fragment after so many steps, and the steps that the PC claims for it."""
        ...

    def drop_steps(self) -> None: ...

    def check_beside(self, steps: int, step_s: float) -> float:
        """Works on an audit beside so many steps, and returns the seconds that this takes."""
        ...


class CommonGoal:
    """`Updates` without a model. All peers agree on a direction, because the guards would leave out mere noise."""

    def __init__(self, fragments: Fragments, host: int) -> None:
        self._fragments = fragments
        self._random = np.random.default_rng(host)

    def make(self, round_number: int, base_N: Vector, steps: int) -> tuple[Vector, int]:
        places = self._fragments.places(self._fragments.of_round(round_number))
        base_F = np.concatenate([base_N[there] for there, _ in places])
        goal_F = np.random.default_rng(round_number).standard_normal(base_F.size, np.float32) * _PULL
        update_F = (base_F - goal_F) * _PULL + self._random.standard_normal(goal_F.size, np.float32) * _NOISE
        return np.asarray(update_F, np.float32), steps

    def drop_steps(self) -> None:
        """It keeps none."""

    def check_beside(self, steps: int, step_s: float) -> float:
        return 0.0


@dataclass
class _Order:
    """A base, and the update that is wanted from it."""

    round: int
    base_N: Vector
    since_s: float
    seconds: float | None
    keeps: bool
    update: asyncio.Future[Update]
    is_called: bool = False


class StandIn:
    """`swarm.node.training.interface.Trainer` of one PC. `run` is its process."""

    def __init__(
        self, scale: Scale, speed: float, session: Session, updates: Updates, progress: Callable[[int, float], None]
    ) -> None:
        self._updates = updates
        self._session = session
        self._progress = progress
        self._training = training = scale.real.charter.training
        self._step_tokens = training.batch_size * training.sequence_length
        self._step_s = max(_SHORTEST_STEP_S, step_seconds(scale.real.charter) / speed)
        self._copy_s = scale.fragment_bytes / _COPY_BYTES_PER_S
        self._inbox = deque[_Order | None]()
        """None asks the trainer to let go of its base."""
        self._newest: _Order | None = None
        self._awaited: _Order | None = None
        self._changed = Signal()
        self._is_waiting = True
        self._steps = self._round = 0

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps: bool = False, is_fresh: bool = False
    ) -> asyncio.Future[Update]:
        update = asyncio.get_running_loop().create_future()
        self._newest = _Order(head.round + 1, head.base_N[:].copy(), monotonic_s(), seconds, keeps, update)
        self._inbox.append(self._newest)
        self._changed.fire()
        return update

    async def release(self) -> None:
        if self._newest is not None and not self._newest.update.done():
            self.pause()
            while None in self._inbox:
                await self._changed.wait()

    def pause(self) -> None:
        self._inbox.append(None)
        self._changed.fire()

    def keep_training(self) -> None:
        self._is_waiting = False
        self._changed.fire()

    def finish(self) -> None:
        if self._newest is not None:
            self._newest.is_called = True

    async def score(self, base_N: Readable) -> None:
        return None

    async def run(self) -> None:
        """Makes steps until cancelled."""
        while True:
            if self._inbox:
                await self._obey(self._inbox.popleft())
            elif self._awaited is not None and self._is_due(self._awaited):
                await self._hand_over(self._awaited)
            elif self._is_waiting:
                await self._changed.wait()
            else:
                await self._step()

    async def _obey(self, order: _Order | None) -> None:
        self._awaited, self._is_waiting = order, order is None
        self._changed.fire()
        if order is None:
            return
        fragments = self._training.fragments
        changed = min(fragments, abs(order.round - self._round)) if order.keeps and self._round else fragments
        await asyncio.sleep(changed * self._copy_s)
        self._round = order.round
        if not order.keeps:
            self._steps = self._session.open_tokens = 0
            self._updates.drop_steps()

    def _is_due(self, order: _Order) -> bool:
        if order.seconds == 0.0 or (self._steps and order.is_called):
            return True
        if order.seconds is None:
            return self._steps >= self._training.round_steps
        fits = another_fits(elapsed_s=monotonic_s() - order.since_s, step_s=self._step_s, planned_s=order.seconds)
        return self._steps > 0 and not fits

    async def _step(self) -> None:
        steps, began_s = max(1, int(self._training.round_seconds / _LOOKS_A_ROUND / self._step_s)), monotonic_s()
        try:
            await asyncio.sleep(steps * self._step_s)
        finally:
            self._session.computed(began_s, monotonic_s(), self._step_tokens / self._step_s)
        self._steps += steps
        self._progress(self._steps * self._step_tokens, self._step_tokens / self._step_s)
        if audit_s := self._updates.check_beside(steps, self._step_s):
            await asyncio.sleep(audit_s)

    async def _hand_over(self, order: _Order) -> None:
        await asyncio.sleep(self._copy_s)
        update_F, claimed = self._updates.make(order.round, order.base_N, self._steps)
        tokens, self._steps = claimed * self._step_tokens, 0
        self._session.open_tokens, self._session.handed_over = 0, (order.round, tokens)
        self._awaited, self._is_waiting = None, self._training.waits
        if not order.update.done():
            order.update.set_result(Update(update_F, tokens, self._step_tokens / self._step_s, self._step_s))
