"""The gateway's main loop, which takes a job through the rounds as `swarm.diloco.optimizer` takes a training loop.

The *job* is a cluster's training job, which the gateway reaches only through a shared folder (`contract.py`). To its
node, the gateway is an ordinary trainer. Without a job it reports that it is idle, and the peer keeps its vote.

The loop handles the node's messages first, and otherwise advances the job:

1. It *admits* a new job: it loads the Shared Base into it, and *probes* it, which means comparing the job's losses with
   its own to check that both compute the same model (`probe.py`).
2. It sends the job *rates*, one learning rate for each step ahead. A job steps only while it has rates.
3. When a round is due, it collects the job's update for that round's fragment of the model, and *hands it over* to the
   node. When the next Shared Base arrives, it moves the job's weights onto that. If the next round would have to wait
   for this, it collects that round's update first, which is of another fragment. If even that would be late, it orders
   each update a round ahead.
4. When the job leaves, it keeps the steps that no update holds yet for those of the next job (`last_steps.py`).

A job's *work* is its count of steps and tokens since its last update. N is the size of the model, and F of a fragment.
"""

import math
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from peers.gateway.contract import Counts, DivergedError, HandOverError, RefusedError
from peers.gateway.folder import Job, JobGoneError, SharedFolder
from peers.gateway.last_steps import LastSteps
from peers.gateway.probe import Probe
from peers.gateway.reporter import Reporter, summarise_losses
from peers.gateway.scoring import BaseScorer
from peers.gateway.tensors import CheckpointTensors
from peers.gateway.weights import JobWeights
from peers.training.learning_rate import share_at, share_by_tokens
from peers.training.rate_schedule import MAX_NEW_MODEL_RATES
from swarm.charter.manifest import Charter
from swarm.charter.signing import run_id
from swarm.charter.sizes import fragments_of
from swarm.clock import process_s
from swarm.diloco.hyperparameters import for_real_batch
from swarm.diloco.token_estimate import RunTokenEstimate
from swarm.errors import NetworkError
from swarm.node.training import messages
from swarm.node.training.link import TrainerEnd
from swarm.node.training.shared_vectors import SharedVectors
from swarm.vector.grid import Readable
from swarm.vector.stored import StoredVector

RATES_AHEAD = 256
"""The number of steps for which a job gets rates ahead, and so the most that it makes after its gateway has died."""
RETRY_S = 2.0
"""The first pause after a failed exchange with the job. It doubles up to `_MAX_RETRY_S`."""
_MAX_RETRY_S = 300.0
_POLL_S = 0.1
_PACE_ROUNDS = 8
"""The number of rounds over which the time of a step is measured. A single one may be shorter than a step."""


class _Phase(Enum):
    """The gateway's position in the current round."""

    UPDATE_AWAITED = auto()
    """The job trains, and the node waits for this round's update."""
    TRAINING_AHEAD = auto()
    """The node needs no further update in this round. The job's steps go into the next one."""
    WAITING_FOR_BASE = auto()
    """The job gets no rates until the next Shared Base arrives, or the node lets it continue."""


class _StoppedError(Exception):
    """Ends any wait for a job, because the node has sent `Stop`."""

    def __init__(self, stop: messages.Stop) -> None:
        super().__init__(stop)
        self.stop = stop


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
        self._scratch = scratch
        self._reporter = Reporter(end)
        self._scorer = BaseScorer(probe, tensors, self._fragments.count, self._reporter)
        self._inbox = deque[messages.FromNode]()
        """The node's messages that arrived while the gateway was waiting for the job."""
        self._is_reported_idle = False

        # The current round.
        self._base = messages.Base(round=0)
        self._base_N = StoredVector.zeros(shared.grid)
        self._run_tokens = RunTokenEstimate()
        self._phase = _Phase.WAITING_FOR_BASE
        self._due_s = math.inf
        """The time at which to collect the update. It is infinite if the round is counted in steps."""
        self._has_held_back = False
        """Whether the node was told that this round's update lacks steps for a secure sum."""
        self._steps_began_s = 0.0
        self._hand_over_s = 0.0
        """The duration of the last hand-over. The next one is ordered that much earlier."""

        # The job.
        self._weights: JobWeights | None = None
        """The job's weights, or None until a job holds the base."""
        self._step_counts = deque[tuple[float, int]](maxlen=_PACE_ROUNDS)
        """The time and the job's count of steps at the start of each recent round."""
        self._last_steps = LastSteps(self._fragments.count)
        self._is_admitting = False
        self._must_reset = False
        """Whether the next job that is admitted must forget its optimizer's state."""
        self._retry_s = RETRY_S
        self._retry_at_s = 0.0

        self.folder = SharedFolder(path, run_id(charter), self._pause, self._reporter.warn)

    def run(self) -> tuple[Readable, str]:
        """Serve jobs until the node stops, and return the last Shared Base and the node's reason.

        Raises:
            NetworkError: The node ended without a `Stop`.
        """
        try:
            while True:
                with self._recovering():
                    self._pause(0.0 if self._inbox else _POLL_S)
                    if self._weights is not None and self._weights.job.status.leaving:
                        self._keep_last_steps(self._weights)
                    elif self._inbox:
                        self._handle_message(self._inbox.popleft())
                    else:
                        self._advance_job()
        except _StoppedError as stopped:
            stop = stopped.stop

        base_N = self._shared.base(stop.table)
        if stop.wants_scores:
            with suppress(NetworkError), self._recovering():  # the node ends if it has to wait too long
                if self._weights is not None and not self._is_reported_idle:  # an idle job hangs, or is gone
                    self._scorer.score_last(self._weights, base_N, stop.round)
            self._reporter.send(messages.Evaluated())
        return base_N, stop.reason

    def _handle_message(self, message: messages.FromNode) -> None:
        match message:
            case messages.Base():
                self._adopt_base(message)
            case messages.Release():
                if self._phase is _Phase.UPDATE_AWAITED:
                    self._phase = _Phase.TRAINING_AHEAD
                self._reporter.send(messages.Released())
            case messages.Finish(self._base.round):
                self._due_s = 0.0  # the update is due at once
            case messages.GoOn():
                if self._phase is _Phase.WAITING_FOR_BASE:
                    self._phase = _Phase.TRAINING_AHEAD
            case messages.Score(number, table):
                self._answer_score(number, table)
            case _:
                pass  # the message crossed one of ours on its way

    def _answer_score(self, number: int, table: bytes) -> None:
        """Have the job score the base that `table` locates in the shared vectors, and answer the node's request.

        The node gets an answer in any case, without a loss if the job cannot score or the request is stale.
        """
        scored = messages.Scored(number, None)
        is_stale = any(isinstance(later, messages.Score | messages.Base) for later in self._inbox)
        with self._recovering():
            if self._weights is not None and self._weights.job.status.has_held_out and not is_stale:
                with self._weights.temporarily_load(self._shared.base(table)):
                    scored = summarise_losses(number, self._weights.losses())
        self._reporter.send(scored)

    def _advance_job(self) -> None:
        """Admit a new job, keep it supplied with rates, and hand its update over when that is due."""
        has_base = self._base.round > 0
        if not has_base or process_s() < self._retry_at_s:
            return
        # A round of 0 seconds means that the node wants to send an earlier update that missed its round. An update of
        # zeros lets it do so without waiting for a step.
        is_wanted_at_once = self._phase is _Phase.UPDATE_AWAITED and self._base.seconds == 0.0
        needs_no_steps = is_wanted_at_once and not self._base.account.min_steps
        if needs_no_steps and not (self._weights and self._weights.new_work.steps):
            self._hand_over_zeros()

        self.folder.poll()
        weights = self._weights
        if weights is None:
            if self.folder.job is not None and self.folder.job.status.leaving:
                self.folder.dismiss(self.folder.job)
            elif self.folder.job is not None:
                self._is_admitting = True
                try:
                    self._admit(self.folder.job)
                finally:
                    self._is_admitting = False
            return

        if weights.job.status.leaving:
            return
        weights.confirm_answered()
        work = weights.new_work
        if self._is_update_due(work):
            if self._missing_steps(weights) <= 0:
                self._collect_update(weights)
                return
            self._report_held_back()
        if self._phase is not _Phase.WAITING_FOR_BASE:
            self._keep_training(weights, work)

    def _is_update_due(self, work: Counts) -> bool:
        if self._phase is not _Phase.UPDATE_AWAITED or not work.steps:
            return False
        has_round_steps = self._base.seconds is None and work.steps >= self._training.round_steps
        return has_round_steps or process_s() >= self._due_s

    def _missing_steps(self, weights: JobWeights) -> int:
        """Return how many more steps this round's update needs to hide the others in a secure sum."""
        return self._base.account.min_steps - weights.fragment_steps(self._fragments.of_round(self._base.round))

    def _report_held_back(self) -> None:
        if not self._has_held_back:
            self._has_held_back = True
            self._reporter.send(messages.HeldBack(self._base.round))

    def _collect_update(self, weights: JobWeights) -> None:
        """Fetch the job's update for this round's fragment, and hand it over to the node."""
        if self._training.waits:  # the charter allows no steps during the averaging
            weights.pause()
        elif weights.rates_left < RATES_AHEAD:  # the job trains on while the gateway reads its files
            self._give_rates(weights)
        began_s = process_s()
        fragment = self._fragments.of_round(self._base.round)
        weights.forget_short_request(self._base.account.min_steps)
        work, fragment_steps = weights.take_update(self._base_N, fragment, self._shared.update_F)
        # Running statistics remember earlier batches, which must not be in the next secure sum too.
        if self._base.is_secure and not self._training.waits:
            weights.reset_statistics(self._base_N, fragment)
        self._hand_over(work, fragment_steps)
        self._hand_over_s = process_s() - began_s
        self._retry_s = RETRY_S

    def _keep_training(self, weights: JobWeights, work: Counts) -> None:
        """Renew the job's rates before they run out, notice if it hangs, and report its progress."""
        if weights.rates_left < min(RATES_AHEAD // 2, self._steps_left(weights)):
            self._give_rates(weights)
        if weights.rates_left > 0:
            self.folder.check_for_overdue_step(weights.job)
        if work.steps and self._reporter.claim_report():
            self._reporter.send(
                messages.Progress(self._base.round, work.steps, work.loss, work.tokens, self._tokens_per_s(work))
            )

    def _admit(self, job: Job) -> None:
        """Check a job's tensors, load the Shared Base into it, and check that it computes the run's model."""
        self._reporter.begin_load(job.path.name)
        weights = JobWeights(
            self.folder,
            job,
            self._tensors,
            self._fragments,
            self._scratch,
            self._last_steps,
            self._reporter.report_load,
        )
        with self._scorer.timing():
            weights.load(self._base_N)
            if self._must_reset:
                weights.reset_optimizer()
            scores = self._scorer.score(weights, self._base_N)

        self._steps_began_s = process_s()
        self._step_counts.clear()
        self._step_counts.append((process_s(), job.status.steps))
        # The job may train while it is checked, because no update is taken from it until then.
        if scores.probed and not self._training.waits:
            self._give_rates(weights)
        self._scorer.check(scores)
        self._weights = weights
        self._must_reset = False
        self._warn_if_rate_suits_only_muon(job)

    def _warn_if_rate_suits_only_muon(self, job: Job) -> None:
        """Warn if the job steps with AdamW at Muon's rate, which is higher than AdamW's only for small models."""
        inner_lr = self._base.inner_lr or self._training.inner_lr
        safe_rate = MAX_NEW_MODEL_RATES["adamw"]
        if self._training.recipe.optimizer == "muon" and job.status.uses_only_adam and inner_lr > safe_rate:
            self._reporter.warn(
                f"job {job.path.name} trains with AdamW, but the run's learning rate of {inner_lr:g} is meant for "
                f"Muon: give the job Muon, or ask the founders for `tapestry run set --inner-lr {safe_rate:g}`"
            )

    def _keep_last_steps(self, weights: JobWeights) -> None:
        """Take the unsent steps of a job that is leaving, and let it go."""
        self._weights = None
        self._reporter.show_activity(f"job {weights.job.path.name} is leaving, and hands its last steps over")
        weights.keep_last_steps(self._base_N, self._base.round)
        self._reporter.warn_of_standstill(f"job {weights.job.path.name} has left: the gateway waits for the next one")

    def _adopt_base(self, base: messages.Base) -> None:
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
        if not base.keeps_steps:
            self._last_steps.drop()
        elif self._weights is None:  # with a job they wait only for their rounds, as held-back steps do
            self._last_steps.drop_if_too_old(base.round)
        is_first_base = previous.round == 0
        if self.folder.job is None and is_first_base:
            self._reporter.show_activity(f"the gateway waits for a job in {self.folder.path}")
        weights = self._weights
        if weights is None:
            return

        changed = sorted(self._fragments.changed(previous.round, base.round - 1))
        step_s = self._measure_step_s(weights.job)
        if self._should_collect_first(weights, changed, step_s):
            self._collect_update(weights)
            self._request_next_update(weights, step_s)
            weights.move_given_fragment(self._base_N, changed[0])
        else:
            weights.move_to_base(previous_N, self._base_N, changed)
        scores = None
        if self._scorer.is_due(weights.job):
            with self._scorer.timing(), weights.temporarily_load(self._base_N):
                scores = self._scorer.score(weights, self._base_N)
        if self._training.waits:
            weights.confirm()
            if not weights.new_work.steps:
                self._steps_began_s = process_s()  # the wait for the base does not count against the job's speed
        self._give_rates(weights)
        if scores is not None:
            self._scorer.check(scores)

    def _measure_step_s(self, job: Job) -> float:
        """Note the job's count of steps, and return the mean time of a step in the recent rounds.

        The steps since the last hand-over would mislead, because an update that was ordered ahead is older than that.
        """
        began_s, earlier_steps = self._step_counts[0]
        now_s = process_s()
        self._step_counts.append((now_s, job.status.steps))
        return (now_s - began_s) / max(1, job.status.steps - earlier_steps)

    def _should_collect_first(self, weights: JobWeights, changed: list[int], step_s: float) -> bool:
        """Return whether to collect this round's update before moving the job onto the new base.

        The job obeys orders only between two steps, so the move costs up to a step beside its own time. It can instead
        overlap with this round, if it concerns only the fragment that the job has given for the last one.
        """
        fragment = self._fragments.of_round(self._base.round)
        is_independent = len(changed) == 1 and weights.given_fragments == changed and fragment not in changed
        steps = weights.new_work.steps
        if self._training.waits or not is_independent or not steps or self._missing_steps(weights) > 0:
            return False

        # A move takes about as long as a hand-over, and either may have to wait for a whole step.
        needed_s = 2 * self._hand_over_s + step_s
        return self._base.seconds is not None and needed_s > self._base.seconds

    def _request_next_update(self, weights: JobWeights, step_s: float) -> None:
        """Order the next round's update now, if that round would otherwise wait for the end of the job's step."""
        fragment = self._fragments.of_round(self._base.round + 1)
        has_steps = weights.fragment_steps(fragment) >= self._base.account.min_steps
        would_be_late = self._base.seconds is not None and self._hand_over_s + step_s > self._base.seconds
        if would_be_late and has_steps and fragment not in weights.given_fragments:
            weights.request_update(fragment)

    def _begin_round(self, base: messages.Base) -> None:
        self._base_N = self._shared.base(base.table)
        self._base = base
        self._run_tokens.on_base(base.round, base.tokens)
        self._phase = _Phase.UPDATE_AWAITED
        self._has_held_back = False
        if base.waits is not None:
            self._training = replace(self._training, waits=base.waits)
        if base.is_fresh:
            self._must_reset = True

        # The update is ordered early by the duration of the last hand-over, but by at most half of the round.
        training_s = math.inf
        if base.seconds is not None:
            training_s = max(base.seconds / 2, base.seconds - self._hand_over_s)
        round_began_s = base.since_s or process_s()
        self._due_s = round_began_s + training_s

        self._scorer.begin_round(base.round)

    def _give_rates(self, weights: JobWeights) -> None:
        """Send the job the learning rates of the steps that it may make from now on."""
        training = self._training
        base = self._base
        work = weights.new_work
        status = weights.job.status
        step_tokens = status.tokens // status.steps if status.steps else training.batch_size * training.sequence_length

        def share_of_peak(steps_ahead: int) -> float:
            if training.due != "seconds":
                return share_at(training, base.lr_decay, base.round, work.steps + steps_ahead, base.tokens)
            tokens = self._run_tokens.estimate(work.tokens + steps_ahead * step_tokens)
            return share_by_tokens(training, base.lr_decay, base.round, tokens)

        inner_lr = base.inner_lr or training.inner_lr
        rates = [inner_lr * share_of_peak(steps_ahead) for steps_ahead in range(self._steps_left(weights))]
        outer = base.outer_step
        if outer is None:
            weights.train(rates)
        else:
            scaled_rates = [rate * outer.inner_lr_factor for rate in rates]
            limits = for_real_batch(outer, training, step_tokens)
            weights.train(scaled_rates, limits.weight_decay_share, limits.max_inner_lag)

    def _steps_left(self, weights: JobWeights) -> int:
        """Return the number of steps for which the job may get rates now."""
        is_due_by_steps = self._phase is _Phase.UPDATE_AWAITED and self._base.seconds is None
        # A job that does not wait never runs out of rates, so it also trains until the gateway has noticed its steps.
        if not (is_due_by_steps and self._training.waits):
            return RATES_AHEAD
        round_steps_left = self._training.round_steps - weights.new_work.steps
        return min(RATES_AHEAD, max(round_steps_left, self._missing_steps(weights)))

    def _hand_over_zeros(self) -> None:
        for _, in_fragment in self._fragments.chunk_slices(self._fragments.of_round(self._base.round)):
            self._shared.update_F[in_fragment] = np.zeros(in_fragment.stop - in_fragment.start, np.float32)
        self._hand_over(Counts(), fragment_steps=0)

    def _hand_over(self, work: Counts, fragment_steps: int) -> None:
        """Tell the node that the update for this work is in the shared vector."""
        step_s = self._step_s(work)
        self._reporter.send(
            messages.UpdateMade(
                self._base.round,
                work.tokens,
                work.loss,
                work.steps,
                self._tokens_per_s(work),
                step_s,
                fragment_steps=fragment_steps,
            )
        )
        self._phase = _Phase.WAITING_FOR_BASE if self._training.waits else _Phase.TRAINING_AHEAD
        self._run_tokens.handed_over = work.tokens
        self._steps_began_s = process_s()

    def _step_s(self, work: Counts) -> float:
        """Return the mean time of the job's steps since its last update, or 0 if it has made none."""
        return (process_s() - self._steps_began_s) / work.steps if work.steps else 0.0

    def _tokens_per_s(self, work: Counts) -> float:
        """Return the job's speed in tokens per second."""
        return work.tokens / max(process_s() - self._steps_began_s, 1e-6)

    @contextmanager
    def _recovering(self) -> Generator[None]:
        """Absorb any failure of the job. That costs the job its steps since the last update, and the peer nothing."""
        try:
            yield
            return
        except JobGoneError as error:
            self._reporter.warn_of_standstill(f"{error}: the gateway waits for the next one")
        except RefusedError as error:
            if self.folder.job is None:  # only a job that has left is read when it is no longer chosen
                self._reporter.warn(f"the job's last steps are dropped: {error}")
            else:
                self.folder.refuse(self.folder.job, str(error))
        except (HandOverError, OSError) as error:
            cause = f"{self.folder.path} cannot be used: {error.strerror}" if isinstance(error, OSError) else error
            self._reporter.warn(f"the job's last steps are dropped, and it will load the Shared Base again: {cause}")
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
        is_idle = job is None or job.is_stuck or job.status.leaving or job.silent_s > job.silence_limit_s
        if self._base.round and is_idle != self._is_reported_idle:
            self._is_reported_idle = is_idle
            self._reporter.send(messages.Idle(is_idle))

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
