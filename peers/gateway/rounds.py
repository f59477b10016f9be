"""Takes a job through the rounds, as `swarm.diloco.optimizer` takes a training loop.

To its node the gateway is an ordinary trainer. Without a job it says that it is idle, and the peer keeps its vote.
"""

import math
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np

from peers.gateway.contract import Counts, DivergedError, HandOverError, RefusedError
from peers.gateway.folder import Job, JobGoneError, SharedFolder
from peers.gateway.probe import Probe, SharpenedBase
from peers.gateway.tensors import CheckpointTensors
from peers.gateway.weights import JobWeights
from peers.training.learning_rate import share_at, share_by_tokens
from swarm.charter.manifest import Charter
from swarm.charter.signing import run_id
from swarm.charter.sizes import fragments_of
from swarm.clock import process_s
from swarm.diloco.pace import RunTokenEstimate
from swarm.errors import NetworkError
from swarm.node.training import messages
from swarm.node.training.link import TrainerEnd
from swarm.node.training.shared_vectors import SharedVectors
from swarm.text.escaping import printable
from swarm.vector.grid import Readable
from swarm.vector.stored import StoredVector

RATES_AHEAD = 256
"""So many steps a job makes at most after its gateway has died."""
SCORED_EVERY_PASSES = 3
"""A score sends the whole base, which adds a sixth to the folder's traffic."""
RETRY_S, _LONGEST_RETRY_S = 2.0, 300.0
_POLL_S, _REPORT_EVERY_S = 0.1, 1.0
_MAX_PIECES, _MAX_TEXT_BYTES, _MAX_TEXTS = 16, 600, 16
"""The node ends a trainer that says too much (`swarm.node.training.control`)."""
_TEXT_EVERY_S = 4.0


class _StoppedError(Exception):
    """Ends any wait for a job, with the node's `Stop`."""


class Gateway:
    """Jobs see `path`, but not `scratch`. `probe` is None for a model that only its members can compute."""

    def __init__(
        self,
        charter: Charter,
        end: TrainerEnd,
        shared: SharedVectors,
        path: Path,
        scratch: Path,
        tensors: CheckpointTensors,
        probe: Probe | None,
    ) -> None:
        """Raises like `SharedFolder`."""
        self._training, self._fragments = charter.training, fragments_of(charter)
        self._end, self._shared, self._tensors, self._probe = end, shared, tensors, probe
        self._scratch = scratch
        self._inbox = deque[messages.FromNode]()
        self._said_s = self._reported_s = self._began_s = self._retry_at_s = 0.0
        self.folder = SharedFolder(path, run_id(charter), self._rest, self._warn)
        self._weights: JobWeights | None = None
        """None until a job holds the base."""
        self._base = messages.Base(round=0)
        self._base_N = StoredVector.zeros(shared.grid)
        self._count = RunTokenEstimate()
        self._due_s = math.inf
        self._give_s = 0.0
        """The last hand-over took so long, so the next one is ordered that much earlier."""
        self._retry_s = RETRY_S
        self._is_awaited = self._may_train = self._must_reset = self._is_idle = self._is_admitting = False
        self._scored_round = self._probed_round = 0
        self._probed: Job | None = None

    def run(self) -> tuple[Readable, str]:
        """Returns the last Shared Base, and why the node has stopped. Raises NetworkError if it ends without a word."""
        try:
            while True:
                with self._setbacks():
                    self._rest(0.0 if self._inbox else _POLL_S)
                    self._obey(self._inbox.popleft()) if self._inbox else self._tend()
        except _StoppedError as stopped:
            (stop,) = stopped.args
            return self._shared.base(stop.table), stop.reason

    def _obey(self, message: messages.FromNode) -> None:
        match message:
            case messages.Base():
                self._follow(message)
            case messages.Release():
                self._is_awaited = False
                self._send(messages.Released())
            case messages.Finish(self._base.round):
                self._due_s = 0.0
            case messages.GoOn():
                self._may_train = True
            case messages.Score(number, table):
                scored = messages.Scored(number, None)
                is_stale = any(isinstance(each, messages.Score | messages.Base) for each in self._inbox)
                with self._setbacks():
                    if self._weights is not None and self._weights.job.status.has_held_out and not is_stale:
                        with self._weights.holding(self._shared.base(table)):
                            scored = _scored(number, self._weights.losses())
                self._send(scored)
            case _:
                pass  # the message crossed one of ours on its way

    def _tend(self) -> None:
        """Takes a new job on, keeps it supplied with rates, and hands its update over when that is due."""
        if not self._base.round or process_s() < self._retry_at_s:
            return
        if self._is_awaited and self._base.seconds == 0.0 and not (self._weights and self._weights.new_work.steps):
            # The node wants to offer what it has carried over, and does not wait for a step.
            for _, here in self._fragments.places(self._fragments.of_round(self._base.round)):
                self._shared.update_F[here] = np.zeros(here.stop - here.start, np.float32)
            self._hand_over(Counts())
        self.folder.poll()
        if (weights := self._weights) is None:
            if self.folder.job is not None:
                self._is_admitting = True
                try:
                    self._admit(self.folder.job)
                finally:
                    self._is_admitting = False
            return
        made = weights.new_work
        if self._is_awaited and made.steps and (process_s() >= self._due_s or self._steps_left(made) <= 0):
            if self._training.waits:
                weights.pause()
            began_s, fragment = process_s(), self._fragments.of_round(self._base.round)
            self._hand_over(weights.take_update(self._base_N, fragment, self._shared.update_F))
            self._give_s, self._retry_s = process_s() - began_s, RETRY_S
        elif self._may_train:
            if weights.rates_left < min(RATES_AHEAD // 2, self._steps_left(made)):
                self._give_rates(weights)
            if weights.rates_left > 0:
                self.folder.expect_steps(weights.job)
            if made.steps and self._may_report():
                self._send(messages.Progress(self._base.round, made.steps, made.loss, made.tokens, self._pace(made)))

    def _admit(self, job: Job) -> None:
        self._say(messages.Busy(_short(f"job {job.path.name} loads the Shared Base")))
        self._reported_s = process_s()
        weights = JobWeights(self.folder, job, self._tensors, self._fragments, self._scratch, self._on_load)
        weights.load(self._base_N)
        if self._must_reset:
            weights.reset_optimizer()
        self._score(weights)
        self._weights, self._must_reset, self._began_s = weights, False, process_s()

    def _follow(self, base: messages.Base) -> None:
        before, before_N = self._base, self._base_N
        self._base, self._base_N = base, self._shared.base(base.table)
        self._count.follow(base.round, base.tokens)
        self._is_awaited = self._may_train = True
        self._must_reset |= base.is_fresh
        seconds = math.inf if base.seconds is None else max(base.seconds / 2, base.seconds - self._give_s)
        self._due_s = (base.since_s or process_s()) + seconds
        self._scored_round = min(self._scored_round, base.round)  # a rollback may have taken those rounds back
        self._probed_round = min(self._probed_round, base.round)
        # Without this exception, a job whose load outlasts a round would load for ever where late steps are dropped.
        is_unstepped = self._weights is not None and not self._weights.had_rates and base.round > before.round
        if not (base.keeps or (is_unstepped and not base.is_fresh)):
            self._weights = None
        if self.folder.job is None and not before.round:
            self._say(messages.Busy(_short(f"the gateway waits for a job in {self.folder.path}")))
        if (weights := self._weights) is None:
            return
        weights.follow(before_N, self._base_N, self._fragments.changed(before.round, base.round - 1))
        is_time = base.round >= self._scored_round + SCORED_EVERY_PASSES * self._fragments.count
        if is_time and (weights.job.status.has_held_out or self._is_probe_due(weights.job)):
            with weights.holding(self._base_N):
                self._score(weights)
        if self._training.waits and not weights.new_work.steps:
            self._began_s = process_s()
        self._give_rates(weights)

    def _score(self, weights: JobWeights) -> None:
        """Scores the base that the job holds."""
        job, self._scored_round = weights.job, self._base.round
        if self._probe is not None and self._is_probe_due(job):
            self._probe.check(self._base_N, weights.losses(self._probe.tokens), job.status.precision)
            if job is not self._probed and job.status.precision != "float32":
                sharp_N = SharpenedBase(self._base_N, self._tensors.shared)
                weights.set_rows(sharp_N, sharp_N.changed)
                self._probe.check(sharp_N, weights.losses(self._probe.tokens), job.status.precision)
                weights.set_rows(self._base_N, sharp_N.changed)
            self._probed, self._probed_round = job, self._base.round
        if job.status.has_held_out:
            self._send(messages.HeldOut(self._base.round - 1, _scored(0, weights.losses()).loss))

    def _is_probe_due(self, job: Job) -> bool:
        """It is repeated, because rounding can hide other differences in an untrained model."""
        return self._probe is not None and (job is not self._probed or self._base.round >= 2 * self._probed_round)

    def _give_rates(self, weights: JobWeights) -> None:
        training, base, made, status = self._training, self._base, weights.new_work, weights.job.status
        step_tokens = status.tokens // status.steps if status.steps else training.batch_size * training.sequence_length

        def share(ahead: int) -> float:
            if training.due != "seconds":
                return share_at(training, base.lr_decay, base.round, made.steps + ahead, base.tokens)
            tokens = self._count.estimate(made.tokens + ahead * step_tokens)
            return share_by_tokens(training, base.lr_decay, base.round, tokens)

        rates = [(base.inner_lr or training.inner_lr) * share(ahead) for ahead in range(self._steps_left(made))]
        if (step := base.outer_step) is None:
            weights.train(rates)
        else:
            weights.train([rate * step.inner_lr_factor for rate in rates], step.weight_decay_share, step.most_inner_lag)

    def _steps_left(self, made: Counts) -> int:
        is_counted = self._is_awaited and self._base.seconds is None
        return min(RATES_AHEAD, self._training.round_steps - made.steps) if is_counted else RATES_AHEAD

    def _hand_over(self, made: Counts) -> None:
        step_s = (process_s() - self._began_s) / made.steps if made.steps else 0.0
        self._send(messages.UpdateMade(self._base.round, made.tokens, made.loss, made.steps, self._pace(made), step_s))
        self._is_awaited, self._may_train = False, not self._training.waits
        self._count.handed_over, self._began_s = made.tokens, process_s()

    def _pace(self, made: Counts) -> float:
        return made.tokens / max(process_s() - self._began_s, 1e-6)

    @contextmanager
    def _setbacks(self) -> Generator[None]:
        """A failure costs the job its steps since the last update, and the peer nothing."""
        try:
            yield
            return
        except JobGoneError as error:
            self._say(messages.Warned(_short(f"{error}: the gateway waits for the next one"), holds_up=True))
        except RefusedError as error:
            assert self.folder.job is not None, "only the chosen job is asked"
            self.folder.refuse(self.folder.job, str(error))
        except (HandOverError, OSError) as error:
            cause = f"{self.folder.path} cannot be used: {error.strerror}" if isinstance(error, OSError) else error
            self._warn(f"the job's last steps are dropped, and it will load the Shared Base again: {cause}")
            self._must_reset |= isinstance(error, DivergedError)
            self._retry_at_s, self._retry_s = process_s() + self._retry_s, min(2 * self._retry_s, _LONGEST_RETRY_S)
        self._weights = None

    def _rest(self, seconds: float) -> None:
        """Every wait passes here, so that the node is heard, and knows whether steps can come."""
        job = self.folder.job if self._weights or self._is_admitting else None
        is_idle = job is None or job.is_stuck or job.silent_s > job.patience_s
        if self._base.round and is_idle != self._is_idle:
            self._is_idle = is_idle
            self._send(messages.Idle(is_idle))
        while (message := self._end.wait(seconds)) is not None:
            seconds = 0.0
            if isinstance(message, messages.Stop):
                raise _StoppedError(message)
            # A load may take an hour. It reads only the newest base, which the node keeps after a `Release`.
            if isinstance(message, messages.Release) and self._weights is None and not self._inbox:
                self._obey(message)
            else:
                self._inbox.append(message)

    def _may_report(self, every_s: float = _REPORT_EVERY_S) -> bool:
        if is_time := process_s() - self._reported_s >= every_s:
            self._reported_s = process_s()
        return is_time

    def _on_load(self, share: float) -> None:
        if self._may_report(2 * _TEXT_EVERY_S):
            self._say(messages.Busy(f"the job loads the Shared Base: {share:.0%}"))

    def _warn(self, text: str) -> None:
        self._say(messages.Warned(_short(text)))

    def _say(self, message: messages.Busy | messages.Warned) -> None:
        if self._said_s < process_s() + _MAX_TEXTS * _TEXT_EVERY_S:
            self._said_s = max(self._said_s, process_s()) + _TEXT_EVERY_S
            self._send(message)

    def _send(self, message: messages.FromTrainer) -> None:
        with suppress(NetworkError):  # the node may have said `Stop` before its end; otherwise `_rest` raises
            self._end.send(message)


def _short(text: str) -> str:
    return printable(text[:_MAX_TEXT_BYTES]).encode(errors="replace")[:_MAX_TEXT_BYTES].decode(errors="ignore")


def _scored(number: int, losses: list[float]) -> messages.Scored:
    if not losses or not math.isfinite(mean := sum(losses) / len(losses)):
        return messages.Scored(number, None, has_diverged=bool(losses))
    pieces = np.array_split(losses, min(len(losses), _MAX_PIECES))
    return messages.Scored(number, mean, pieces=tuple(float(piece.mean()) for piece in pieces))
