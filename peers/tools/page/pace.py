"""Estimates how long a run's rounds take, when the next one is overdue, and how long its plan still needs.

Records have no time, so the times at which this machine saved them stand in for it. Records that were downloaded
together look faster than they were. The peers' claimed speeds give a lower bound, which reveals that.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from swarm.charter.epochs import Rules
from swarm.charter.manifest import Training

_OVERDUE_ROUNDS = 3
_MIN_OVERDUE_S = 60.0
_UNKNOWN_OVERDUE_S = 1800.0


def planned_rounds(rules: Rules) -> int | None:
    """Return the last round of a finish or of a plan in rounds, or None if there is neither."""
    if rules.last_round:
        return rules.last_round
    decay = rules.charter.lr_decay
    return decay.from_round + decay.rounds - 1 if decay.from_round else None


def overdue_after_s(round_s: float) -> float:
    """Return the time without a round after which a run counts as stalled. A `round_s` of 0 means unknown."""
    return max(_OVERDUE_ROUNDS * round_s, _MIN_OVERDUE_S) if round_s else _UNKNOWN_OVERDUE_S


@dataclass(frozen=True, kw_only=True)
class Pace:
    """What the last records reveal about the speed of a run."""

    training: Training
    round_tokens: int
    """The tokens of the last round with updates."""
    tokens_per_s: float
    """The speed that its peers claim together, or 0 if they claim none."""
    gaps_s: Sequence[float]
    """The times between the last few records."""

    @property
    def round_s(self) -> float:
        """The usual length of a round, or 0 if it is unknown."""
        usual_gap_s = median(self.gaps_s or (0.0,))
        if self.training.round_seconds:
            wanted_s = usual_gap_s if self.training.min_round_steps else 0.0
            return self.training.round_s_at(self.tokens_per_s, wanted_s)
        if not self._computing_s:
            return 0.0
        return max(self._computing_s, usual_gap_s)

    @property
    def overdue_s(self) -> float:
        """The time without a round after which the run counts as stalled."""
        if self.training.round_seconds:
            return overdue_after_s(self.training.longest_round_s)
        longest_gap_s = max(self.gaps_s, default=0.0)
        is_measured = 0 < self._computing_s <= longest_gap_s
        # An earlier stall is among the gaps, and must not hide the next one for long.
        return min(overdue_after_s(longest_gap_s if is_measured else 0.0), _UNKNOWN_OVERDUE_S)

    @property
    def _computing_s(self) -> float:
        return self.round_tokens / self.tokens_per_s if self.tokens_per_s else 0.0

    def remaining_s(self, rules: Rules, round_number: int, tokens: int) -> int | None:
        """Return the time from a round to the end of the plan, or None without a plan or a known pace."""
        last_round = planned_rounds(rules)
        planned_tokens = rules.charter.lr_decay.tokens
        if last_round is not None:
            rounds = last_round - round_number
        elif planned_tokens and self.round_tokens:
            rounds = math.ceil((planned_tokens - tokens) / self.round_tokens)
        else:
            return None

        if rounds <= 0:
            return 0
        return math.ceil(rounds * self.round_s) if self.round_s else None
