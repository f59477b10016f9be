"""Counts a training loop's steps and tokens, and decides from their pace when its update is due.

A trainer has one process, or *rank*, for each device. The first rank's clock decides for all ranks, so that they make
the same number of steps.

Some loops can *shorten* a step by making it with a smaller batch, so that a round ends on time. In several methods,
`min_step_tokens` is the size of the smallest step that the loop can make, or None if it cannot shorten any.
"""

import math
from collections.abc import Generator
from contextlib import contextmanager
from enum import Enum, auto
from typing import SupportsFloat

from swarm.charter.manifest import Training
from swarm.clock import process_s
from swarm.diloco.ranks import Ranks
from swarm.node.training.messages import Progress, UpdateMade
from swarm.node.training.round_length import another_step_fits
from swarm.sovereignty.privacy import Receipt

_REPORT_EVERY_S = 0.5
_LATEST_STEP_WEIGHT = 0.3
"""The weight of the latest step in the moving average of the pace."""


class _RoundKind(Enum):
    """What makes a round's update due. The charter chooses this."""

    STEP_COUNT = auto()
    """The loop has made the charter's `round_steps`."""
    TOKEN_TARGET = auto()
    """The time is up in which the node expects the swarm to reach a number of tokens. A run's first round is a
    `STEP_COUNT` round instead, because no pace is known yet."""
    TIMED = auto()
    """The round's time on the clock is up. The charter's `round_seconds` is 0 in the other two kinds."""


class _StepTimer:
    """Measures how long a loop's steps take for each token, as a moving average."""

    def __init__(self, now_s: float) -> None:
        self.seconds_per_token = 0.0
        """The average, which is 0 before the first step."""
        self.largest_step_tokens = 0
        self._has_timed_step = False
        self._step_began_s = now_s

    def begin_step(self, now_s: float) -> None:
        """Time the next step from now, instead of from the end of the last one."""
        self._step_began_s = now_s

    def skip(self, seconds: float) -> None:
        """Leave this much time out of the current step."""
        self._step_began_s += seconds

    def end_step(self, now_s: float, tokens: int) -> None:
        """Add a step that has just ended to the average."""
        latest = (now_s - self._step_began_s) / tokens
        average = self.seconds_per_token if self._has_timed_step else latest
        self.seconds_per_token = (1 - _LATEST_STEP_WEIGHT) * average + _LATEST_STEP_WEIGHT * latest
        self.largest_step_tokens = max(self.largest_step_tokens, tokens)
        self._has_timed_step = True
        self._step_began_s = now_s

    def duration_s(self, tokens: int) -> float:
        """Return how long this many tokens take at the current pace."""
        return tokens * self.seconds_per_token


class StepPace:
    """Tracks the steps since the last update, and the time that is left in the round.

    `SwarmOptimizer` calls `begin_round` when a new Shared Base arrives, `report` and `count_step` for each step, and
    then `is_due`. Once the update is due, it calls `describe_update` and `reset_counts`. A loop may keep training while
    it waits for the next base, so the counts can start again well before the next round begins.
    """

    def __init__(self, training: Training, ranks: Ranks) -> None:
        now_s = process_s()
        self._training = training
        self._ranks = ranks
        self._timer = _StepTimer(now_s)
        self._last_progress_report_s = -math.inf  # The first step is always reported.

        # The work since the last update.
        self.steps = 0
        self.tokens = 0
        """The tokens of all ranks in these steps."""
        self._next_step_tokens = 0
        """The tokens that this rank has reported for its next step."""
        self._loss: SupportsFloat | None = None
        self._counts_reset_s = now_s

        # The current round.
        self._kind = _RoundKind.STEP_COUNT
        self._round_began_s = now_s
        self._planned_s = 0.0
        """The time from the round's start until its update is due. A `STEP_COUNT` round does not use it."""

    @property
    def largest_step_tokens(self) -> int:
        return self._timer.largest_step_tokens

    def begin_round(self, planned_s: float | None, since_s: float | None) -> None:
        """Begin a round as the node has planned it.

        Args:
            planned_s: How long to train, or None to make the charter's number of steps.
            since_s: The time from which `planned_s` counts, or None for now.
        """
        if planned_s is None:
            self._kind = _RoundKind.STEP_COUNT
        else:
            self._kind = _RoundKind.TIMED if self._training.round_seconds else _RoundKind.TOKEN_TARGET
            self._planned_s = planned_s
        self._round_began_s = process_s() if since_s is None else min(since_s, process_s())

    def reset_counts(self) -> None:
        """Begin counting steps and tokens for the next update."""
        self._counts_reset_s = process_s()
        self._timer.begin_step(self._counts_reset_s)
        self.steps = 0
        self.tokens = 0
        self._next_step_tokens = 0

    def report(self, tokens: int, loss: SupportsFloat) -> None:
        """Add tokens to the coming step, and remember its loss."""
        self._next_step_tokens += tokens
        self._loss = loss

    def count_step(self) -> None:
        """Count a step and update the pace. A step without `report` counts as one token on each rank."""
        step_tokens = self._ranks.total(self._next_step_tokens or 1)
        self._next_step_tokens = 0
        self.steps += 1
        self.tokens += step_tokens
        self._timer.end_step(process_s(), step_tokens)

    def exclude_wait(self) -> None:
        """Keep the time since the last step out of the pace, because the loop has spent it waiting."""
        self._timer.begin_step(process_s())

    @contextmanager
    def paused(self) -> Generator[None]:
        """Keep the duration of a `with` block out of both the pace and the reported speed."""
        began_s = process_s()
        yield
        paused_s = process_s() - began_s
        self._timer.skip(paused_s)
        self._counts_reset_s += paused_s

    def left_s(self) -> float:
        """Return the time until the update is due, which is an estimate in a `STEP_COUNT` round."""
        if self._kind is _RoundKind.STEP_COUNT:
            round_s = self._timer.duration_s(self._training.round_steps * self._timer.largest_step_tokens)
        else:
            round_s = self._planned_s
        elapsed_s = process_s() - self._round_began_s
        return max(0.0, round_s - elapsed_s)

    def tokens_left(self) -> int | None:
        """Return how many tokens still fit into a `TOKEN_TARGET` round, or None in other rounds or without a pace."""
        if self._kind is not _RoundKind.TOKEN_TARGET or self._timer.seconds_per_token == 0:
            return None
        return self._ranks.broadcast(int(self.left_s() / self._timer.seconds_per_token))

    def is_due(self, min_step_tokens: int | None) -> bool:
        """Return whether the round's steps are complete, or no further step fits into its planned time."""
        if self._kind is _RoundKind.STEP_COUNT:
            return self.steps >= self._training.round_steps

        elapsed_s = process_s() - self._round_began_s
        step_s = self._shortest_step_s(min_step_tokens)
        has_time = another_step_fits(elapsed_s=elapsed_s, step_s=step_s, planned_s=self._planned_s)
        return not self._ranks.broadcast(has_time)

    def progress(self, round_number: int) -> Progress | None:
        """Return a progress report for the node, or None if it is not yet time for one."""
        if not self._ranks.is_first or process_s() - self._last_progress_report_s < _REPORT_EVERY_S:
            return None
        self._last_progress_report_s = process_s()
        tokens, tokens_per_s = self._throughput()
        return Progress(round_number, self.steps, self._finite_loss(), tokens, tokens_per_s)

    def describe_update(self, round_number: int, min_step_tokens: int | None, receipt: Receipt | None) -> UpdateMade:
        """Return the message that announces an update of the steps so far.

        `receipt` states the update's differential privacy accounting, and is None without differential privacy.
        """
        tokens, tokens_per_s = self._throughput()
        step_s = self._shortest_step_s(min_step_tokens)
        loss = self._finite_loss()
        return UpdateMade(round_number, tokens, loss, self.steps, tokens_per_s, step_s=step_s, receipt=receipt)

    def _throughput(self) -> tuple[int, float]:
        """Return the tokens since the last update, and their number per second."""
        tokens = self.tokens + self._next_step_tokens
        elapsed_s = max(process_s() - self._counts_reset_s, 1e-6)
        return tokens, tokens / elapsed_s

    def _shortest_step_s(self, min_step_tokens: int | None) -> float:
        # Timed rounds never shorten a batch, because a step that does not fit simply counts in the next round.
        if self._training.round_seconds or not min_step_tokens:
            return self._timer.duration_s(self._timer.largest_step_tokens)
        return self._timer.duration_s(min_step_tokens)

    def _finite_loss(self) -> float | None:
        """Return the last reported loss, or None if there is none or it is not finite."""
        if self._loss is None:
            return None
        loss = float(self._loss)
        return loss if math.isfinite(loss) else None
