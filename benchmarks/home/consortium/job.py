"""Simulates a cluster's training job, and accounts for the time of its GPUs.

Like `peers.cluster.job`, it obeys its gateway's orders only between two steps, and makes no step while it obeys one.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from swarm.clock import monotonic_s
from swarm.net.tasks import Signal

Activity = Literal["computing", "waiting", "exchanging", "loading", "scoring", "no_gateway"]
"""What a running job does. It *waits* while it may make no step, and *exchanges* a fragment through the folder."""


class JobGoneError(Exception):
    """The job has ended, and its gateway has noticed that."""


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


@dataclass
class Order:
    """An order of the gateway, and once it is done, its answer."""

    activity: Activity
    seconds: float
    is_done: bool = False
    done_s: float = 0.0
    steps: int = 0
    """The job's count of steps when it obeyed."""


class Job:
    """One job, from its start to its time limit. `changed` fires whenever the job or its gateway may have to act."""

    def __init__(self, step_s: float, times: JobTimes, changed: Signal) -> None:
        self.step_s = step_s
        self.steps = 0
        self.is_gone = False
        """Whether the job has been silent for so long that a gateway gives it up."""
        self.on_step: Callable[[], None] = lambda: None
        self._times = times
        self._changed = changed
        self._orders = deque[Order]()
        self._steps_end = 0
        """The first step for which the job has no learning rate."""
        self._pause_activity: Activity = "no_gateway"

    async def run(self) -> None:
        """Obey orders and make steps, until cancelled."""
        try:
            while True:
                if self._orders:
                    await self._obey(self._orders.popleft())
                elif self.steps < self._steps_end:
                    await self._step()
                else:
                    self._times.switch(self._pause_activity)
                    await self._changed.wait()
        finally:
            self._times.switch(None)

    def allow_steps(self, count: int) -> None:
        """Replace the job's learning rates by this many, counted from the last step that it has finished."""
        self._steps_end = self.steps + count
        self._pause_activity = "waiting"
        self._changed.fire()

    def pause(self, activity: Activity = "waiting") -> None:
        """Take away the job's learning rates, and count its time without them as `activity`."""
        self._steps_end = 0
        self._pause_activity = activity
        self._changed.fire()

    @property
    def allowed_steps(self) -> int:
        """The number of steps for which the job still has a rate."""
        return max(0, self._steps_end - self.steps)

    async def ask(self, activity: Activity, seconds: float) -> None:
        """Give an order that takes the job this long, and wait for its answer. Raises JobGoneError."""
        await self.await_answer(self.order(activity, seconds))

    def order(self, activity: Activity, seconds: float) -> Order:
        """Give an order that takes the job this long."""
        order = Order(activity, seconds)
        self._orders.append(order)
        self._changed.fire()
        return order

    async def await_answer(self, order: Order) -> None:
        """Wait until the job has obeyed an order. Raises JobGoneError."""
        while not order.is_done:
            if self.is_gone:
                raise JobGoneError
            await self._changed.wait()

    async def _obey(self, order: Order) -> None:
        self._times.switch(order.activity)
        await asyncio.sleep(order.seconds)
        order.is_done = True
        order.done_s = monotonic_s()
        order.steps = self.steps
        self._changed.fire()

    async def _step(self) -> None:
        self._times.switch("computing")
        await asyncio.sleep(self.step_s)
        self.steps += 1
        self.on_step()
        self._changed.fire()
