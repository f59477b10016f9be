"""Counts a training loop's steps and tokens, and decides from their pace when its update is due.

`SwarmOptimizer` uses `StepPace` for the loop's own progress in a round, and `RunTokenEstimate` for that of the whole
swarm, which the learning rate's schedule may follow.

The charter chooses one of three kinds of round:

    counted in steps  The update is due after `training.round_steps` steps, and `planned_s` is None.
    token target      The node plans how long the swarm needs to reach the target. A loop may shorten its last step,
                      by making it with a smaller batch, so that it ends on time. The first round is counted in steps.
    timed             `training.round_seconds` is not 0. The node plans the time, and steps are never shortened.
"""

import math
from dataclasses import dataclass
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
_MAX_EXTRAPOLATED_ROUNDS = 2.0
"""Other peers are assumed to keep pace with this one for at most this many rounds, because it may be cut off."""


class StepPace:
    """Tracks the steps since the last update, and how fast they are.

    The optimizer calls `begin_round` when a new Shared Base arrives, `report` and `count_step` for each step, and then
    `is_due`. Once the update is due, it calls `update_made` and `restart`. A loop may keep training while it waits for
    the next base, so the count of steps can restart well before the next round begins.

    A trainer has one process, or *rank*, for each device. The first rank's clock decides for all ranks, so that they
    make the same number of steps. In several methods, `min_step_tokens` is the size of the smallest step that the loop
    can make, or None if it cannot shorten a step.
    """

    def __init__(self, training: Training, ranks: Ranks) -> None:
        self._training = training
        self._ranks = ranks
        self.steps = 0
        self.tokens = 0
        """The tokens of all ranks in these steps."""
        self._next_step_tokens = 0
        """The tokens that this rank has reported for its next step."""
        self._loss: SupportsFloat | None = None
        self._full_step_tokens = 0
        """The tokens of the largest step so far."""
        self._token_s: float | None = None
        """The moving average of the seconds per token, or None before the first step."""
        self._planned_s: float | None = None
        """The time from the round's start until its update is due, or None if the round is counted in steps."""

        now_s = process_s()
        self._counting_since_s = now_s  # the last `restart`, from which throughput is measured
        self._round_began_s = now_s  # the time from which `_planned_s` counts
        self._last_report_s = now_s  # the last progress report to the node
        self._last_step_s = now_s  # the end of the last step, from which the next one is timed

    def begin_round(self, planned_s: float | None, since_s: float | None) -> None:
        """Begin a round whose update is due `planned_s` after the time `since_s`, which defaults to now."""
        self._planned_s = planned_s
        self._round_began_s = process_s() if since_s is None else min(since_s, process_s())

    def restart(self) -> None:
        """Begin counting steps and tokens for the next update."""
        self._counting_since_s = process_s()
        self._last_step_s = self._counting_since_s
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
        self._full_step_tokens = max(self._full_step_tokens, step_tokens)

        now_s = process_s()
        latest_token_s = (now_s - self._last_step_s) / step_tokens
        self._last_step_s = now_s
        average_token_s = latest_token_s if self._token_s is None else self._token_s
        self._token_s = (1 - _LATEST_STEP_WEIGHT) * average_token_s + _LATEST_STEP_WEIGHT * latest_token_s

    def skip_wait(self) -> None:
        """Exclude the time since the last step from the pace."""
        self._last_step_s = process_s()

    def left_s(self) -> float:
        """Return the time until the update is due, which is an estimate if the round is counted in steps."""
        round_s = self._planned_s
        if round_s is None:
            round_s = self._duration_s(self._training.round_steps * self._full_step_tokens)
        elapsed_s = process_s() - self._round_began_s
        return max(0.0, round_s - elapsed_s)

    def tokens_left(self) -> int | None:
        """Return how many tokens still fit into a round with a token target.

        Returns None in the other two kinds of round, and while the pace is still unknown.
        """
        if self._planned_s is None or not self._token_s or self._training.round_seconds:
            return None
        return self._ranks.broadcast(int(self.left_s() / self._token_s))

    def is_due(self, min_step_tokens: int | None) -> bool:
        """Return whether the round's steps are complete, or no further step fits into its planned time."""
        if self._planned_s is None:
            return self.steps >= self._training.round_steps

        elapsed_s = process_s() - self._round_began_s
        step_s = self._shortest_step_s(min_step_tokens)
        has_time = another_step_fits(elapsed_s=elapsed_s, step_s=step_s, planned_s=self._planned_s)
        return not self._ranks.broadcast(has_time)

    def progress(self, round_number: int) -> Progress | None:
        """Return a progress report for the node, or None if it is not yet time for one."""
        if not self._ranks.is_first or process_s() - self._last_report_s < _REPORT_EVERY_S:
            return None
        self._last_report_s = process_s()
        tokens, tokens_per_s = self._throughput()
        return Progress(round_number, self.steps, self._finite_loss(), tokens, tokens_per_s)

    def update_made(self, round_number: int, min_step_tokens: int | None, receipt: Receipt | None) -> UpdateMade:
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
        elapsed_s = max(process_s() - self._counting_since_s, 1e-6)
        return tokens, tokens / elapsed_s

    def _shortest_step_s(self, min_step_tokens: int | None) -> float:
        # Timed rounds never shorten a batch, because a step that does not fit simply counts in the next round.
        if self._training.round_seconds or not min_step_tokens:
            return self._duration_s(self._full_step_tokens)
        return self._duration_s(min_step_tokens)

    def _duration_s(self, tokens: int) -> float:
        """Return how long this many tokens take at the current pace, or 0 before the first step."""
        return 0.0 if self._token_s is None else tokens * self._token_s

    def _finite_loss(self) -> float | None:
        """Return the last reported loss, or None if there is none or it is not finite."""
        if self._loss is None:
            return None
        loss = float(self._loss)
        return loss if math.isfinite(loss) else None


@dataclass
class RunTokenEstimate:
    """Estimates how many tokens all peers have trained on. The exact count arrives only once a round, with the base.

    One round may hold a large share of a short run's tokens. A learning rate that changed only once a round would then
    stay high past the end of its schedule.
    """

    on_record: int = 0
    """The exact number of tokens, of all peers, on which the newest Shared Base has been trained."""
    handed_over: int = 0
    """The tokens in the update that this trainer has given to its node since that base arrived, or 0 if none."""
    _round: int = 0
    _own_per_round: int = 0
    """This trainer's tokens in the last round."""
    _others_per_round: int = 0
    """All other peers' tokens in the last round."""

    def on_base(self, round_number: int, on_record: int) -> None:
        """Adopt the exact count that arrives with a new base, and learn from it how much the other peers train."""
        if self.handed_over and round_number > self._round and on_record > self.on_record:
            all_per_round = (on_record - self.on_record) // (round_number - self._round)
            self._own_per_round = self.handed_over
            self._others_per_round = max(0, all_per_round - self.handed_over)
        self._round = round_number
        self.on_record = on_record
        self.handed_over = 0

    def estimate(self, since_update: int) -> int:
        """Return the estimate for all peers, given the tokens that this trainer has seen since its last update."""
        own_tokens = self.handed_over + since_update
        # If this trainer has done half of its usual round, assume that the others have done half of theirs.
        rounds = min(_MAX_EXTRAPOLATED_ROUNDS, own_tokens / max(1, self._own_per_round))
        return self.on_record + own_tokens + round(self._others_per_round * rounds)
