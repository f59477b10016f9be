"""The gateway's main loop, which takes a job through the rounds as `swarm.diloco.optimizer` takes a training loop.

The *job* is a cluster's training job, which the gateway reaches only through a shared folder (`contract.py`). To its
node, the gateway is an ordinary trainer. Without a job it reports that it is idle, and the peer keeps its vote.

The loop handles the node's messages first, and otherwise tends the job:

1. It *admits* a new job: it loads the Shared Base into it, and *probes* it, which means comparing the job's losses with
   its own to check that both compute the same model (`probe.py`).
2. It sends the job *rates*, one learning rate for each step ahead. A job steps only while it has rates.
3. When a round is due, it collects the job's update for that round's fragment of the model, and *hands it over* to the
   node. When the next Shared Base arrives, it moves the job's weights onto that.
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
from swarm.diloco.token_estimate import RunTokenEstimate
from swarm.errors import NetworkError
from swarm.node.training import messages
from swarm.node.training.link import TrainerEnd
from swarm.node.training.shared_vectors import SharedVectors
from swarm.text.escaping import printable
from swarm.vector.grid import Readable
from swarm.vector.stored import StoredVector

RATES_AHEAD = 256
"""The number of steps for which a job gets rates ahead, and so the most that it makes after its gateway has died."""
SCORED_EVERY_PASSES = 3
"""The base is scored once in this many passes over all fragments.

A score sends the whole base to the job, which adds a sixth to the traffic.
"""
RETRY_S = 2.0
"""The first pause after a failed exchange with the job. It doubles up to `_MAX_RETRY_S`."""
_MAX_RETRY_S = 300.0
_POLL_S = 0.1
_REPORT_EVERY_S = 1.0
# The node ends a trainer that sends too much (`swarm.node.training.control`), so these limit what the gateway sends.
_MAX_PIECES = 16
_MAX_TEXT_BYTES = 600
_MAX_TEXT_BURST = 16
_TEXT_EVERY_S = 4.0


class _StoppedError(Exception):
    """Ends any wait for a job. Its argument is the node's `Stop` message."""


class Gateway:
    """Acts as a peer's trainer, and lets the job in a shared folder make the steps."""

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
        """Open the shared folder. Raises what `SharedFolder` raises.

        Args:
            path: The folder that is shared with jobs.
            scratch: The gateway's own folder, which jobs do not see.
            probe: None for a custom model, which the gateway cannot compute because it knows only its tensors.
        """
        self._training = charter.training
        self._fragments = fragments_of(charter)
        self._end = end
        self._shared = shared
        self._tensors = tensors
        self._probe = probe
        self._scratch = scratch

        # The link to the node.
        self._inbox = deque[messages.FromNode]()
        self._text_budget_s = 0.0
        """The rate limit on texts. Each text moves this time on by `_TEXT_EVERY_S`, up to a burst ahead of now."""
        self._reported_s = 0.0
        self._is_idle = False

        # The current round.
        self._base = messages.Base(round=0)
        self._base_N = StoredVector.zeros(shared.grid)
        self._run_tokens = RunTokenEstimate()
        self._is_update_awaited = False
        self._may_train = False
        self._due_s = math.inf
        self._steps_began_s = 0.0
        self._hand_over_s = 0.0
        """The duration of the last hand-over. The next one is ordered that much earlier."""

        # The job.
        self._weights: JobWeights | None = None
        """The job's weights, or None until a job holds the base."""
        self._is_admitting = False
        self._must_reset = False
        """Whether the next job that is admitted must forget its optimizer's state."""
        self._retry_s = RETRY_S
        self._retry_at_s = 0.0
        self._scored_round = 0
        self._probed_round = 0
        self._probed_job: Job | None = None

        self.folder = SharedFolder(path, run_id(charter), self._pause, self._warn)

    def run(self) -> tuple[Readable, str]:
        """Serve jobs until the node stops, and return the last Shared Base and the node's reason.

        Raises:
            NetworkError: The node ended without a `Stop`.
        """
        try:
            while True:
                with self._recovering():
                    self._pause(0.0 if self._inbox else _POLL_S)
                    if self._inbox:
                        self._handle_message(self._inbox.popleft())
                    else:
                        self._tend_job()
        except _StoppedError as stopped:
            (stop,) = stopped.args
            return self._shared.base(stop.table), stop.reason

    def _handle_message(self, message: messages.FromNode) -> None:
        match message:
            case messages.Base():
                self._follow_base(message)
            case messages.Release():
                self._is_update_awaited = False
                self._send(messages.Released())
            case messages.Finish(self._base.round):
                self._due_s = 0.0
            case messages.GoOn():
                self._may_train = True
            case messages.Score(number, table):
                # The node gets an answer in any case, without a loss if the job cannot score or the request is stale.
                scored = messages.Scored(number, None)
                is_stale = any(isinstance(later, messages.Score | messages.Base) for later in self._inbox)
                with self._recovering():
                    if self._weights is not None and self._weights.job.status.has_held_out and not is_stale:
                        with self._weights.holding(self._shared.base(table)):
                            scored = _summarise_losses(number, self._weights.losses())
                self._send(scored)
            case _:
                pass  # the message crossed one of ours on its way

    def _tend_job(self) -> None:
        """Admit a new job, keep it supplied with rates, and hand its update over when that is due."""
        if not self._base.round or process_s() < self._retry_at_s:
            return
        # A round of 0 seconds means that the node wants to send an earlier update that missed its round. An update of
        # zeros lets it do so without waiting for a step.
        is_wanted_at_once = self._is_update_awaited and self._base.seconds == 0.0
        if is_wanted_at_once and not (self._weights and self._weights.new_work.steps):
            self._hand_over_zeros()

        self.folder.poll()
        weights = self._weights
        if weights is None:
            if self.folder.job is not None:
                self._is_admitting = True
                try:
                    self._admit(self.folder.job)
                finally:
                    self._is_admitting = False
            return

        work = weights.new_work
        if self._is_update_due(work):
            self._collect_update(weights)
        elif self._may_train:
            self._keep_training(weights, work)

    def _is_update_due(self, work: Counts) -> bool:
        if not self._is_update_awaited or not work.steps:
            return False
        return process_s() >= self._due_s or self._steps_left(work) <= 0

    def _collect_update(self, weights: JobWeights) -> None:
        if self._training.waits:
            weights.pause()
        began_s = process_s()
        fragment = self._fragments.of_round(self._base.round)
        self._hand_over(weights.take_update(self._base_N, fragment, self._shared.update_F))
        self._hand_over_s = process_s() - began_s
        self._retry_s = RETRY_S

    def _keep_training(self, weights: JobWeights, work: Counts) -> None:
        if weights.rates_left < min(RATES_AHEAD // 2, self._steps_left(work)):
            self._give_rates(weights)
        if weights.rates_left > 0:
            self.folder.expect_steps(weights.job)
        if work.steps and self._claim_report():
            self._send(messages.Progress(self._base.round, work.steps, work.loss, work.tokens, self._pace(work)))

    def _admit(self, job: Job) -> None:
        """Check a job's tensors, load the Shared Base into it, and check that it computes the run's model."""
        self._send_text(messages.Busy(_shorten(f"job {job.path.name} loads the Shared Base")))
        self._reported_s = process_s()
        weights = JobWeights(self.folder, job, self._tensors, self._fragments, self._scratch, self._report_load)
        weights.load(self._base_N)
        if self._must_reset:
            weights.reset_optimizer()
        self._score(weights)

        self._weights = weights
        self._must_reset = False
        self._steps_began_s = process_s()

    def _follow_base(self, base: messages.Base) -> None:
        """Begin the round of a new Shared Base, and move the job's weights onto it."""
        previous = self._base
        previous_N = self._base_N
        self._begin_round(base)

        # Unless the node lets the job keep its steps, it is admitted anew, and loads the whole base.
        # A job that has not stepped yet is exempt. Otherwise one whose load outlasts a round would load forever.
        is_unstepped = self._weights is not None and not self._weights.had_rates and base.round > previous.round
        keeps_weights = base.keeps_steps or (is_unstepped and not base.is_fresh)
        if not keeps_weights:
            self._weights = None
        if self.folder.job is None and not previous.round:
            self._send_text(messages.Busy(_shorten(f"the gateway waits for a job in {self.folder.path}")))
        weights = self._weights
        if weights is None:
            return

        weights.follow(previous_N, self._base_N, self._fragments.changed(previous.round, base.round - 1))
        is_score_due = base.round >= self._scored_round + SCORED_EVERY_PASSES * self._fragments.count
        if is_score_due and (weights.job.status.has_held_out or self._is_probe_due(weights.job)):
            with weights.holding(self._base_N):
                self._score(weights)
        if self._training.waits and not weights.new_work.steps:
            self._steps_began_s = process_s()
        self._give_rates(weights)

    def _begin_round(self, base: messages.Base) -> None:
        self._base_N = self._shared.base(base.table)
        self._base = base
        self._run_tokens.on_base(base.round, base.tokens)
        self._is_update_awaited = True
        self._may_train = True
        if base.is_fresh:
            self._must_reset = True

        # The update is ordered early by the duration of the last hand-over, but by at most half of the round.
        seconds = math.inf if base.seconds is None else max(base.seconds / 2, base.seconds - self._hand_over_s)
        self._due_s = (base.since_s or process_s()) + seconds

        # A rollback may have taken those rounds back.
        self._scored_round = min(self._scored_round, base.round)
        self._probed_round = min(self._probed_round, base.round)

    def _score(self, weights: JobWeights) -> None:
        """Probe the job if that is due, and report its held-out loss. The job must hold the Shared Base."""
        job = weights.job
        self._scored_round = self._base.round
        if self._probe is not None and self._is_probe_due(job):
            self._run_probe(self._probe, weights)
        if job.status.has_held_out:
            loss = _summarise_losses(0, weights.losses()).loss
            self._send(messages.HeldOut(self._base.round - 1, loss))

    def _run_probe(self, probe: Probe, weights: JobWeights) -> None:
        job = weights.job
        probe.check(self._base_N, weights.losses(probe.tokens), job.status.precision)
        # bfloat16 can hide a wrong attention, so a new job is also tested with weights that make attention matter.
        if job is not self._probed_job and job.status.precision != "float32":
            sharpened_N = SharpenedBase(self._base_N, self._tensors.shared)
            weights.set_rows(sharpened_N, sharpened_N.changed)
            probe.check(sharpened_N, weights.losses(probe.tokens), job.status.precision)
            weights.set_rows(self._base_N, sharpened_N.changed)
        self._probed_job = job
        self._probed_round = self._base.round

    def _is_probe_due(self, job: Job) -> bool:
        """Return whether to probe a job: once when it is new, and again whenever the round number has doubled.

        The probe is repeated because rounding can hide other differences in an untrained model.
        """
        if self._probe is None:
            return False
        return job is not self._probed_job or self._base.round >= 2 * self._probed_round

    def _give_rates(self, weights: JobWeights) -> None:
        """Send the job the learning rates of the steps that it may make from now on."""
        training = self._training
        base = self._base
        work = weights.new_work
        status = weights.job.status
        step_tokens = status.tokens // status.steps if status.steps else training.batch_size * training.sequence_length

        def share(steps_ahead: int) -> float:
            if training.due != "seconds":
                return share_at(training, base.lr_decay, base.round, work.steps + steps_ahead, base.tokens)
            tokens = self._run_tokens.estimate(work.tokens + steps_ahead * step_tokens)
            return share_by_tokens(training, base.lr_decay, base.round, tokens)

        inner_lr = base.inner_lr or training.inner_lr
        rates = [inner_lr * share(steps_ahead) for steps_ahead in range(self._steps_left(work))]
        outer = base.outer_step
        if outer is None:
            weights.train(rates)
        else:
            scaled_rates = [rate * outer.inner_lr_factor for rate in rates]
            weights.train(scaled_rates, outer.weight_decay_share, outer.max_inner_lag)

    def _steps_left(self, work: Counts) -> int:
        """Return the number of steps for which the job may get rates now."""
        is_due_by_steps = self._is_update_awaited and self._base.seconds is None
        if is_due_by_steps:
            return min(RATES_AHEAD, self._training.round_steps - work.steps)
        return RATES_AHEAD

    def _hand_over_zeros(self) -> None:
        for _, in_fragment in self._fragments.chunk_slices(self._fragments.of_round(self._base.round)):
            self._shared.update_F[in_fragment] = np.zeros(in_fragment.stop - in_fragment.start, np.float32)
        self._hand_over(Counts())

    def _hand_over(self, work: Counts) -> None:
        """Tell the node that the update for this work is in the shared vector."""
        step_s = (process_s() - self._steps_began_s) / work.steps if work.steps else 0.0
        self._send(messages.UpdateMade(self._base.round, work.tokens, work.loss, work.steps, self._pace(work), step_s))
        self._is_update_awaited = False
        self._may_train = not self._training.waits
        self._run_tokens.handed_over = work.tokens
        self._steps_began_s = process_s()

    def _pace(self, work: Counts) -> float:
        """Return the job's speed in tokens per second."""
        return work.tokens / max(process_s() - self._steps_began_s, 1e-6)

    @contextmanager
    def _recovering(self) -> Generator[None]:
        """Absorb any failure of the job. That costs the job its steps since the last update, and the peer nothing."""
        try:
            yield
            return
        except JobGoneError as error:
            self._send_text(messages.Warned(_shorten(f"{error}: the gateway waits for the next one"), holds_up=True))
        except RefusedError as error:
            assert self.folder.job is not None, "only the chosen job is asked"
            self.folder.refuse(self.folder.job, str(error))
        except (HandOverError, OSError) as error:
            cause = f"{self.folder.path} cannot be used: {error.strerror}" if isinstance(error, OSError) else error
            self._warn(f"the job's last steps are dropped, and it will load the Shared Base again: {cause}")
            if isinstance(error, DivergedError):
                self._must_reset = True
            self._retry_at_s = process_s() + self._retry_s
            self._retry_s = min(2 * self._retry_s, _MAX_RETRY_S)
        self._weights = None

    def _pause(self, seconds: float) -> None:
        """Wait for at most `seconds`, and queue the node's messages. Raises _StoppedError at its `Stop`.

        Every wait of the gateway passes through here, so the node is always heard, and knows whether steps can come.
        """
        job = self.folder.job if self._weights or self._is_admitting else None
        is_idle = job is None or job.is_stuck or job.silent_s > job.patience_s
        if self._base.round and is_idle != self._is_idle:
            self._is_idle = is_idle
            self._send(messages.Idle(is_idle))

        message = self._end.wait(seconds)
        while message is not None:
            if isinstance(message, messages.Stop):
                raise _StoppedError(message)
            # A load may take an hour. It reads only the newest base, which the node keeps after a `Release`.
            if isinstance(message, messages.Release) and self._weights is None and not self._inbox:
                self._handle_message(message)
            else:
                self._inbox.append(message)
            message = self._end.wait(0.0)

    def _claim_report(self, every_s: float = _REPORT_EVERY_S) -> bool:
        """Return whether a report of progress is due, and if so, note that one is sent now."""
        is_due = process_s() - self._reported_s >= every_s
        if is_due:
            self._reported_s = process_s()
        return is_due

    def _report_load(self, share: float) -> None:
        if self._claim_report(2 * _TEXT_EVERY_S):
            self._send_text(messages.Busy(f"the job loads the Shared Base: {share:.0%}"))

    def _warn(self, text: str) -> None:
        self._send_text(messages.Warned(_shorten(text)))

    def _send_text(self, message: messages.Busy | messages.Warned) -> None:
        """Send a text for the user, or drop it if a burst of texts has used up the allowance."""
        if self._text_budget_s < process_s() + _MAX_TEXT_BURST * _TEXT_EVERY_S:
            self._text_budget_s = max(self._text_budget_s, process_s()) + _TEXT_EVERY_S
            self._send(message)

    def _send(self, message: messages.FromTrainer) -> None:
        with suppress(NetworkError):  # the node may have sent `Stop` before its end; otherwise `_pause` raises
            self._end.send(message)


def _shorten(text: str) -> str:
    """Return a text, which may quote a job, with printable characters only and within `_MAX_TEXT_BYTES`."""
    encoded = printable(text[:_MAX_TEXT_BYTES]).encode(errors="replace")
    return encoded[:_MAX_TEXT_BYTES].decode(errors="ignore")


def _summarise_losses(number: int, losses: list[float]) -> messages.Scored:
    """Return the answer to the node's `Score` of this number: the mean loss, and the means of a few pieces."""
    if not losses:
        return messages.Scored(number, None, has_diverged=False)
    mean = sum(losses) / len(losses)
    if not math.isfinite(mean):
        return messages.Scored(number, None, has_diverged=True)

    pieces = np.array_split(losses, min(len(losses), _MAX_PIECES))
    return messages.Scored(number, mean, pieces=tuple(float(piece.mean()) for piece in pieces))
