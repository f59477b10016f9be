"""Simulates a gateway, which is the trainer of a member's node. It follows `peers.gateway.rounds` step by step.

The gateway lets its job train by giving it learning *rates* for the steps ahead. In each round it collects the update
of one *fragment* of the model, and later moves the job onto the new Shared Base. Both cost time twice: the job stands
still while it copies its weights or reads the shared folder, and it is free to train while it writes that copy and
while the gateway converts the weights. Under the rules of 0.10, it also stands still while it writes.
A new job first loads the whole model, and so does one that scores a base for a vote on its quality.

N is the number of elements in the simulated vector, and F that in a fragment.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

import numpy as np

from benchmarks.home.consortium.job import Activity, Job, JobGoneError, Order
from benchmarks.home.consortium.setup import COPY_BYTES_PER_S, GATEWAY_BYTES_PER_S, ConsortiumSetup, load_seconds
from benchmarks.home.log import Session
from benchmarks.home.scale import Scale
from swarm.clock import monotonic_s
from swarm.net.tasks import Signal
from swarm.node.engine import Engine
from swarm.node.training.interface import Update
from swarm.node.training.short_updates import UnsentSteps
from swarm.storage.head import Head
from swarm.vector.grid import Readable, Vector

RATES_AHEAD = 256
"""As in `peers.gateway.rounds`, which imports torch."""
_SCORING_STEPS = 1 / 3
"""The held-out text is assumed to be one batch, whose forward pass takes this share of a step."""
_HELD_OUT_LOSS = 2.0
_MIN_WAIT_S = 0.001


class _Phase(Enum):
    UPDATE_AWAITED = auto()
    TRAINING_AHEAD = auto()
    WAITING_FOR_BASE = auto()


@dataclass(frozen=True, kw_only=True)
class _Base:
    """The node's request for an update of a round."""

    round: int
    seconds: float | None
    since_s: float | None
    keeps_steps: bool
    is_fresh: bool
    min_steps: int
    """The fewest steps that the update must hold to enter a secure sum."""
    update: asyncio.Future[Update]


@dataclass(frozen=True)
class _Finish:
    round: int


@dataclass(frozen=True)
class _Score:
    loss: asyncio.Future[float | None]


class _Release:
    """The node's request to let go of the base."""


class _GoOn:
    """The node's permission to make steps although no new base has come."""


class SimulatedGateway:
    """One process of a gateway. It implements the node's `Trainer` interface, and `run` is its main loop."""

    def __init__(
        self,
        scale: Scale,
        setup: ConsortiumSetup,
        engine: Engine,
        session: Session,
        find_job: Callable[[], Job | None],
        changed: Signal,
    ) -> None:
        """Serve the jobs that `find_job` returns, which fire `changed` whenever they have made progress."""
        self._run = scale.run
        self._training = scale.real.charter.training
        self._step_tokens = self._training.batch_size * self._training.sequence_length
        self._conversion_s = scale.fragment_bytes / GATEWAY_BYTES_PER_S
        self._folder_s = scale.fragment_bytes / (1e9 * setup.folder_gb_per_s)
        self._writes_later = setup.rules != "0.10"
        self._give_s = scale.fragment_bytes / COPY_BYTES_PER_S if self._writes_later else self._folder_s
        """How long the job stands still to give a fragment."""
        self._load_s = load_seconds(setup)
        self._engine = engine
        self._session = session
        self._find_job = find_job
        self._changed = changed
        self._random = np.random.default_rng((setup.seed, session.host, round(session.from_s)))

        # The node's side.
        self._inbox = deque[_Base | _Finish | _Score | _Release | _GoOn]()
        self._newest_base: _Base | None = None
        self._is_reported_idle = False

        # The current round.
        self._base: _Base | None = None
        self._phase = _Phase.WAITING_FOR_BASE
        self._due_s = math.inf
        self._has_held_back = False
        self._hand_over_s = 0.0

        # The job.
        self._job: Job | None = None
        """The job that holds the base, if any does."""
        self._had_rates = False
        self._steps_at_update = 0
        self._unsent_steps = UnsentSteps(self._training.fragments)
        self._given_fragments: set[int] = set()
        """The fragments that the job has given since it last moved onto a base."""
        self._requested: Order | None = None
        """The order to give the next round's fragment, if that was written ahead."""
        self._requested_steps = 0
        self._loads_instantly = engine.head.round == 0
        """The first job of a run is taken as loaded, because a simulation measures a run that is under way."""

    # --- the node's side ----------------------------------------------------------------------------------------------

    def begin(
        self, head: Head, seconds: float | None = None, *, keeps_steps: bool = False, is_fresh: bool = False
    ) -> asyncio.Future[Update]:
        assert self._engine.training is not None
        self._newest_base = _Base(
            round=head.round + 1,
            seconds=seconds,
            since_s=None if self._training.waits else monotonic_s(),
            keeps_steps=keeps_steps,
            is_fresh=is_fresh,
            min_steps=self._engine.training.account().min_steps,
            update=asyncio.get_running_loop().create_future(),
        )
        self._send(self._newest_base)
        return self._newest_base.update

    async def release(self) -> None:
        if self._newest_base is not None and not self._newest_base.update.done():
            self.pause()
        while any(isinstance(message, _Release) for message in self._inbox):
            await self._changed.wait()

    def pause(self) -> None:
        if self._job is None and not self._inbox:  # a real gateway answers this even in the middle of a load
            self._let_go_of_base()
        else:
            self._send(_Release())

    def keep_training(self) -> None:
        self._send(_GoOn())

    def finish(self) -> None:
        if self._newest_base is not None:
            self._send(_Finish(self._newest_base.round))

    async def score(self, base_N: Readable) -> float | None:
        request = _Score(asyncio.get_running_loop().create_future())
        self._send(request)
        return await asyncio.shield(request.loss)

    def _send(self, message: _Base | _Finish | _Score | _Release | _GoOn) -> None:
        self._inbox.append(message)
        self._changed.fire()

    # --- the gateway's side -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Handle the node's messages first, and otherwise advance the job, until cancelled."""
        while True:
            self._report_idleness()
            try:
                if self._inbox:
                    await self._handle_message()
                else:
                    await self._advance_job()
            except JobGoneError:
                self._forget_job()

    def _report_idleness(self) -> None:
        is_idle = self._find_job() is None
        training = self._engine.training
        if self._base is not None and training is not None and is_idle != self._is_reported_idle:
            self._is_reported_idle = is_idle
            training.set_idle(is_idle=is_idle)

    async def _handle_message(self) -> None:
        match self._inbox.popleft():
            case _Base() as base:
                await self._adopt_base(base)
            case _Release():
                self._let_go_of_base()
            case _Finish(round_number):
                if self._base is not None and self._base.round == round_number:
                    self._due_s = 0.0
            case _GoOn():
                if self._phase is _Phase.WAITING_FOR_BASE:
                    self._phase = _Phase.TRAINING_AHEAD
            case _Score(loss):
                await self._answer_score(loss)

    def _let_go_of_base(self) -> None:
        if self._phase is _Phase.UPDATE_AWAITED:
            self._phase = _Phase.TRAINING_AHEAD
        self._changed.fire()

    async def _advance_job(self) -> None:
        """Admit a new job, hand over an update that is due, or renew the job's rates and wait for a change."""
        base = self._base
        if base is None:
            await self._changed.wait()
            return
        if self._job is not None and self._job.is_gone:
            raise JobGoneError
        is_wanted_at_once = self._phase is _Phase.UPDATE_AWAITED and base.seconds == 0.0
        if is_wanted_at_once and not (base.min_steps or self._new_steps):
            self._hand_over(base, steps=0, fragment_steps=0)

        job = self._job
        if job is None:
            await self._admit_job()
            return
        if self._is_update_due(base):
            if self._missing_steps(base) <= 0:
                await self._collect_update(job, base)
                return
            self._report_held_back(base)

        needs_rates = job.allowed_steps < min(RATES_AHEAD // 2, self._steps_left(base))
        if needs_rates and self._phase is not _Phase.WAITING_FOR_BASE:
            self._give_rates(job, base)
        await self._wait_for_change()

    def _report_held_back(self, base: _Base) -> None:
        if not self._has_held_back and self._engine.training is not None:
            self._has_held_back = True
            self._engine.training.note_held_back(base.round)

    async def _wait_for_change(self) -> None:
        due_in_s = self._due_s - monotonic_s()
        if self._phase is _Phase.UPDATE_AWAITED and 0 < due_in_s < math.inf:
            await self._changed.wait_within(max(_MIN_WAIT_S, due_in_s))
        else:
            await self._changed.wait()

    @property
    def _new_steps(self) -> int:
        """The job's steps since its last update."""
        return 0 if self._job is None else self._job.steps - self._steps_at_update

    def _missing_steps(self, base: _Base) -> int:
        """Return how many more steps this round's update needs to hide the others in a secure sum."""
        return base.min_steps - self._unsent_steps.count(self._run.fragments.of_round(base.round), self._new_steps)

    def _steps_left(self, base: _Base) -> int:
        """Return the number of steps for which the job may get rates now."""
        is_due_by_steps = self._phase is _Phase.UPDATE_AWAITED and base.seconds is None
        if not (is_due_by_steps and self._training.waits):
            return RATES_AHEAD
        round_steps_left = self._training.round_steps - self._new_steps
        return min(RATES_AHEAD, max(round_steps_left, self._missing_steps(base)))

    def _is_update_due(self, base: _Base) -> bool:
        if self._phase is not _Phase.UPDATE_AWAITED or not self._new_steps:
            return False
        has_round_steps = base.seconds is None and self._new_steps >= self._training.round_steps
        return has_round_steps or monotonic_s() >= self._due_s

    def _give_rates(self, job: Job, base: _Base) -> None:
        job.allow_steps(max(0, self._steps_left(base)))
        self._had_rates = True

    async def _admit_job(self) -> None:
        job = self._find_job()
        if job is None:
            await self._changed.wait()
            return
        if not self._loads_instantly:
            await self._load_model(job, "loading")
        self._loads_instantly = False

        job.pause()
        job.on_step = self._on_step
        self._job = job
        self._had_rates = False
        self._steps_at_update = job.steps
        self._unsent_steps.clear()
        self._given_fragments.clear()

    def _forget_job(self) -> None:
        """Give up the job's weights, with the steps since its last update."""
        self._job = None
        self._requested = None
        self._session.open_tokens = 0

    async def _load_model(self, job: Job, activity: Activity) -> None:
        """Pause the job, and pass the whole model to it."""
        job.pause(activity)
        await job.ask(activity, self._load_s)

    async def _answer_score(self, loss: asyncio.Future[float | None]) -> None:
        job = self._job
        is_stale = any(isinstance(later, _Score | _Base) for later in self._inbox)
        try:
            if job is not None and not is_stale:
                await self._load_model(job, "scoring")
                await job.ask("scoring", _SCORING_STEPS * job.step_s)
                job.pause()
                loss.set_result(_HELD_OUT_LOSS)
        finally:
            if not loss.done():
                loss.set_result(None)

    async def _adopt_base(self, base: _Base) -> None:
        """Begin the round of a new Shared Base, and move the job's weights onto it."""
        previous_round = 0 if self._base is None else self._base.round
        self._base = base
        self._phase = _Phase.UPDATE_AWAITED
        self._has_held_back = False
        training_s = math.inf if base.seconds is None else max(base.seconds / 2, base.seconds - self._hand_over_s)
        self._due_s = (base.since_s or monotonic_s()) + training_s

        is_unstepped = not self._had_rates and base.round > previous_round
        if not (base.keeps_steps or (is_unstepped and not base.is_fresh)):
            self._forget_job()
        job = self._job
        if job is None:
            return

        moved_fragments = {*self._run.fragments.changed(previous_round, base.round - 1), *self._given_fragments}
        if self._should_collect_first(job, base, moved_fragments):
            await self._collect_update(job, base)
            self._request_next_update(job, base)
        else:
            self._requested = None
        for _ in moved_fragments:
            await asyncio.sleep(self._conversion_s)
            await job.ask("exchanging", self._folder_s)
        self._given_fragments -= moved_fragments
        self._give_rates(job, base)

    def _should_collect_first(self, job: Job, base: _Base, moved_fragments: set[int]) -> bool:
        fragment = self._run.fragments.of_round(base.round)
        is_only_given_one = len(moved_fragments) == 1 and self._given_fragments == moved_fragments
        is_independent = is_only_given_one and fragment not in moved_fragments
        would_be_late = base.seconds is not None and 2 * self._hand_over_s + job.step_s > base.seconds
        has_update = self._new_steps > 0 and self._missing_steps(base) <= 0
        return is_independent and would_be_late and has_update and not self._training.waits

    def _request_next_update(self, job: Job, base: _Base) -> None:
        fragment = self._run.fragments.of_round(base.round + 1)
        steps = self._unsent_steps.count(fragment, self._new_steps)
        would_be_late = base.seconds is not None and self._hand_over_s + job.step_s > base.seconds
        if would_be_late and steps >= base.min_steps and fragment not in self._given_fragments:
            self._requested = job.order("exchanging", self._give_s)
            self._requested_steps = steps

    async def _collect_update(self, job: Job, base: _Base) -> None:
        if self._training.waits:
            job.pause()
        else:
            self._give_rates(job, base)
        began_s = monotonic_s()
        if self._requested_steps < base.min_steps:
            self._requested = None
        order = self._requested or job.order("exchanging", self._give_s)
        self._requested = None
        await job.await_answer(order)
        if self._writes_later:
            await asyncio.sleep(max(0.0, order.done_s + self._folder_s - monotonic_s()))
        steps = order.steps - self._steps_at_update
        self._steps_at_update = order.steps
        fragment = self._run.fragments.of_round(base.round)
        fragment_steps = self._unsent_steps.count(fragment, steps)
        self._unsent_steps.note_update(fragment, steps)
        self._given_fragments.add(fragment)
        await asyncio.sleep(self._conversion_s)
        self._hand_over(base, steps, fragment_steps)
        self._hand_over_s = monotonic_s() - began_s

    def _hand_over(self, base: _Base, steps: int, fragment_steps: int) -> None:
        tokens = steps * self._step_tokens
        self._phase = _Phase.WAITING_FOR_BASE if self._training.waits else _Phase.TRAINING_AHEAD
        self._session.open_tokens = self._new_steps * self._step_tokens
        self._session.last_update_round = base.round
        self._session.last_update_tokens = tokens

        step_s = self._job.step_s if steps and self._job is not None else 0.0
        tokens_per_s = self._step_tokens / step_s if step_s else 0.0
        update_F = self._make_update(base.round, steps)
        if not base.update.done():
            base.update.set_result(Update(update_F, tokens, tokens_per_s, step_s, fragment_steps=fragment_steps))

    def _make_update(self, round_number: int, steps: int) -> Vector:
        """Return an update of the size that the charter expects. Half of its variance is common to all members."""
        assert self._run.secure is not None
        elements = self._run.of_round(round_number).grid.elements
        if not steps:
            return np.zeros(elements, np.float32)
        common_F = np.random.default_rng(round_number).standard_normal(elements, np.float32)
        own_F = self._random.standard_normal(elements, np.float32)
        return (common_F + own_F) * np.float32(self._run.secure.initial_rms / math.sqrt(2))

    def _on_step(self) -> None:
        job = self._job
        if job is None:
            return
        tokens_per_s = self._step_tokens / job.step_s
        self._session.add_training(monotonic_s() - job.step_s, monotonic_s(), tokens_per_s)
        self._engine.progress(self._new_steps * self._step_tokens, tokens_per_s)
