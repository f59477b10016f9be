"""Detects two kinds of trouble in a run's held-out loss: a *jump* to well above its usual value, and a long *stall*.

Both detectors are immutable, and each new score gives a new one. `held_out.Curve` feeds them from the records.

A smaller swarm averages fewer tokens in a round, so its steps are noisier and its loss is higher although nothing is
wrong. Both detectors therefore remember the swarm's *size*, in tokens per round, since the loss was lowest.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import median_high
from typing import NamedTuple


class Score(NamedTuple):
    """The held-out loss of the state after a round."""

    round: int
    loss: float


@dataclass(frozen=True)
class Alarm:
    """A jump or a stall, with the last good score before it."""

    good_round: int
    """The last round whose state had a usual loss, or for a stall, the round of the last improvement."""
    good_loss: float
    round: int
    """The first round whose loss raised the alarm."""
    loss: float

    @classmethod
    def between(cls, good: Score, bad: Score) -> Alarm:
        """Return the alarm that the score `bad` raises."""
        return cls(good.round, good.loss, bad.round, bad.loss)

    @property
    def before(self) -> int:
        """The value for `tapestry run rollback --before`."""
        return self.good_round + 1


# --- the swarm's size -------------------------------------------------------------------------------------------------

_SHRUNK_SHARE = 0.7
"""A swarm has shrunk if it has less than this share of its earlier size."""
_RISE_PER_HALVING = 0.07
"""The loss may rise by this share whenever the swarm halves. A tiny model's rose by 6 % (`tests/lab/alarms.py`)."""
_MAX_HALVINGS = 4
"""Tokens are only claims, so a false one must not excuse just any loss."""
_MAX_GROWTH_PER_ROUND = 1.1
_MAX_GROWTH_ROUNDS = 1000


def next_swarm_size(size: float, round_tokens: float, elapsed_rounds: int) -> float:
    """Return the swarm's size after a round with these tokens. Either is 0 if it is unknown.

    The size falls at once, but grows slowly, because the loss needs some rounds to follow when PCs return.
    """
    if not (size and round_tokens):
        return size or round_tokens
    return min(round_tokens, size * _MAX_GROWTH_PER_ROUND ** min(elapsed_rounds, _MAX_GROWTH_ROUNDS))


def _expected_rise(earlier_size: float, size: float) -> float:
    """Return the share by which a healthy loss may exceed an earlier one, which is 0 unless the swarm has shrunk."""
    if not 0 < size < _SHRUNK_SHARE * earlier_size:
        return 0.0
    return _RISE_PER_HALVING * min(math.log2(earlier_size / size), _MAX_HALVINGS)


# --- jumps ------------------------------------------------------------------------------------------------------------

# A jump exceeds the usual loss by a margin, which is the larger of an absolute and a relative one.
_MARGIN_NATS = 0.25
_MARGIN_SHARE = 0.1
_GOOD_SHARE_OF_MARGIN = 0.2
"""A state is worth rolling back to if its loss exceeds the usual one by at most this share of the margin."""
_NO_SCORE = Score(0, 0.0)


@dataclass(frozen=True)
class JumpDetector:
    """Raises an alarm while the loss is well above its *usual* value, which is the second lowest so far."""

    two_lowest: tuple[float, ...] = ()
    """The two lowest losses so far. With only the lowest, a single false claim could raise an alarm."""
    last_good: Score = _NO_SCORE
    """The last score that was close to the usual loss."""
    alarm: Alarm | None = None
    usual_size: float = 0.0
    """The swarm's largest size with a usual loss, since that last fell."""

    def with_score(self, score: Score, swarm_size: float) -> JumpDetector:
        """Return the detector after one more score."""
        usual_loss = max(self.two_lowest, default=score.loss) * (1 + _expected_rise(self.usual_size, swarm_size))
        margin = max(_MARGIN_NATS, _MARGIN_SHARE * usual_loss)

        # Between the two thresholds the alarm stays as it is, so that a noisy loss does not switch it on and off.
        if score.loss <= usual_loss + _GOOD_SHARE_OF_MARGIN * margin:
            two_lowest = tuple(sorted((*self.two_lowest, score.loss))[:2])
            usual_size = max(self.usual_size, swarm_size) if two_lowest == self.two_lowest else swarm_size
            return JumpDetector(two_lowest, last_good=score, alarm=None, usual_size=usual_size)
        if self.alarm is None and score.loss > usual_loss + margin:
            return replace(self, alarm=Alarm.between(self.last_good, score))
        return self


# --- stalls -----------------------------------------------------------------------------------------------------------

RECENT_SCORES = 7
"""The *level* of the loss is the median of this many scores. A stall lasts for at least as many."""
MIN_IMPROVEMENT = 0.001
"""A loss counts as better if it is lower by this share."""
_NOISE_WEIGHT = 0.1
"""The weight of the newest change in the moving average of the noise."""
# The loss is rising if all recent scores exceed the best level both by this share and by this many times the noise.
_RISE_SHARE = 0.02
_RISE_TIMES_NOISE = 4
_FLAT_ROUND_FACTOR = 1.25
"""Losses fall ever more slowly, so after an improvement in round R, no flat loss is a stall before R times this."""
_MAX_PATIENCE_ROUNDS = 600
"""The limit on `patience_rounds`. That is two days of a public run, whose loss rises every morning when the PCs that
trained overnight leave."""
_MAX_SHRUNK_ROUNDS = 600
"""A swarm that has been smaller for this long is compared with itself, and no longer with the larger one."""


@dataclass(frozen=True)
class StallDetector:
    """Raises an alarm while the level of the loss has long been flat, or has been slowly rising."""

    best_level: Score | None = None
    """The level after its last improvement, and the round in which the loss first got there."""
    scores_since_best: int = 0
    noise: float = 0.0
    """A moving average of the change from one score to the next."""
    patience_rounds: int = 0
    """Twice the length of the longest stall that turned out to be temporary. Shorter stalls raise no more alarms."""
    last_round_not_rising: int = 0
    alarm: Alarm | None = None
    best_size: float = 0.0
    """The swarm's largest size since the best level."""
    last_round_not_shrunk: int = 0

    def after_jump(self) -> StallDetector:
        """Return the detector after a score that belongs to a jump, which ends any stall."""
        return replace(self, alarm=None, scores_since_best=0)

    def with_scores(self, recent: Sequence[Score], sizes: Sequence[float]) -> StallDetector:
        """Return the detector after one more score, given the `RECENT_SCORES` newest ones and the sizes at each."""
        swarm_size = sizes[-1]
        losses = [score.loss for score in recent]
        change = abs(losses[-1] - losses[-2]) if len(losses) > 1 else 0.0
        detector = replace(self, noise=(1 - _NOISE_WEIGHT) * self.noise + _NOISE_WEIGHT * change)

        level = median_high(losses)
        if self.best_level is None or level < (1 - MIN_IMPROVEMENT) * self.best_level.loss:
            return detector._with_best_level(recent, level, swarm_size)

        newest_round = recent[-1].round
        detector = replace(detector, best_size=max(self.best_size, swarm_size))
        expected_rise = _expected_rise(self.best_size, min(sizes))
        if not expected_rise:
            detector = replace(detector, last_round_not_shrunk=newest_round)
        elif self.alarm is None and newest_round > self.last_round_not_shrunk + _MAX_SHRUNK_ROUNDS:
            return detector._with_best_level(recent, level, swarm_size)
        return detector._without_improvement(recent, level, self.best_level, expected_rise)

    def _with_best_level(self, recent: Sequence[Score], level: float, swarm_size: float) -> StallDetector:
        """Note a new best level, which ends any stall."""
        newest_round = recent[-1].round
        reached_round = min(score.round for score in recent if score.loss <= (1 + MIN_IMPROVEMENT) * level)
        patience_rounds = self.patience_rounds
        if self.alarm is not None:
            stalled_rounds = newest_round - self.alarm.good_round
            patience_rounds = max(patience_rounds, min(2 * stalled_rounds, _MAX_PATIENCE_ROUNDS))
        return StallDetector(
            best_level=Score(reached_round, level),
            noise=self.noise,
            patience_rounds=patience_rounds,
            last_round_not_rising=newest_round,
            best_size=swarm_size,
            last_round_not_shrunk=newest_round,
        )

    def _without_improvement(
        self, recent: Sequence[Score], level: float, best: Score, expected_rise: float
    ) -> StallDetector:
        """Count a score that has not improved the level, and raise the alarm if that has lasted too long."""
        newest = recent[-1]
        losses = [score.loss for score in recent]
        score_count = self.scores_since_best + 1

        expected_loss = (1 + expected_rise) * best.loss
        is_rising = min(losses) - expected_loss > max(_RISE_SHARE * best.loss, _RISE_TIMES_NOISE * self.noise)
        last_round_not_rising = self.last_round_not_rising if is_rising else newest.round
        has_risen_long = newest.round > last_round_not_rising + self.patience_rounds

        # The loss is flat only if the smallest improvement in every score would by now have outgrown the scatter.
        scatter = min(2 * self.noise, max(losses) - min(losses))
        has_enough_scores = score_count * MIN_IMPROVEMENT * level >= scatter
        has_waited = newest.round >= max(_FLAT_ROUND_FACTOR * best.round, best.round + self.patience_rounds)
        is_flat = has_enough_scores and has_waited and not expected_rise  # A smaller swarm need not beat a larger one.

        alarm = self.alarm
        if alarm is None and score_count >= RECENT_SCORES and (is_flat or has_risen_long):
            alarm = Alarm.between(best, newest)
        return replace(self, scores_since_best=score_count, last_round_not_rising=last_round_not_rising, alarm=alarm)
