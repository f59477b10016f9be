"""Reads the held-out loss from the records, and raises an alarm when it jumps or stops falling.

Trainers on a run's shared corpus all score the same held-out sequences. Each states its newest score in its join,
together with the age of the scored base. So every peer reads the same curve from the records, and raises the same
alarms: a *jump* when the loss is well above its usual value, and a *stall* when it has long stopped improving.

Alarms compare against two figures. The *usual* loss is the second lowest so far, and the *level* is the median of the
last few scores. A *gain* is an improvement of the level.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from statistics import median_high, median_low

from swarm.chain.participant import MAX_HELD_OUT_AGE
from swarm.chain.roster import Roster

Score = tuple[int, float]
"""A round, and the held-out loss of the state after it."""
RosterOf = Callable[[int], Roster | None]
"""Returns the roster of a round's record, if it is stored."""

_JUMP_NATS = 0.25
_JUMP_SHARE = 0.1
"""A jump exceeds the usual loss by a margin that is the larger of these two."""
_SOUND_SHARE = 0.2
"""A state is worth rolling back to if its loss is within this share of that margin."""
_RECENT_SCORES = 7
"""The *level* of the loss is the median of this many scores. A stall lasts for at least as many."""
_MIN_GAIN = 0.001
"""A loss counts as better if it is lower by this share."""
_CREEP = 0.02
"""The loss is creeping upwards if all recent scores are above its best level by this share."""
_PATIENCE = 1.25
"""Losses fall ever more slowly, so after a gain in round R, a flat loss is no stall before this multiple of R."""
_MAX_WAIT_ROUNDS = 600
"""The limit on `Curve.wait_rounds`. That is two days of a public run, whose loss rises every morning when the PCs that
trained overnight leave."""


def loss_in(roster: Roster) -> Score | None:
    """Return the newest loss that a roster's participants know, or None if none states one.

    Both the round and the loss are medians, so that fewer than half of those participants cannot move them.
    """
    scores = [(entry.held_out_age, entry.held_out) for entry in roster.participants if entry.held_out is not None]
    if not scores:
        return None
    median_age = median_low(age for age, _ in scores)

    # An even number of scores has two middle losses. The lower one may be an old score from before some damage, so take
    # the one whose age is nearer the median.
    by_loss = sorted(scores, key=lambda score: score[1])
    middle_scores = by_loss[(len(scores) - 1) // 2 : len(scores) // 2 + 1]
    _, loss = min(middle_scores, key=lambda score: abs(score[0] - median_age))
    return max(0, roster.round - 1 - median_age), loss  # an age of 0 means the base that this round started from


def loss_near(roster_of: RosterOf, state: int, fragments: int = 1) -> Score | None:
    """Return the first loss measured at or after round `state`, or failing that, the last one before it.

    A later loss is preferred, because it shows any damage to that round's state.

    Trainers score once per pass over the fragments, which may take more rounds than a join repeats a score for.
    """
    last_round = state + max(MAX_HELD_OUT_AGE, 2 * fragments)
    nearest = None
    for round_number in range(max(1, state), last_round + 1):
        roster = roster_of(round_number)
        if roster is None:
            break
        point = loss_in(roster)
        if point is not None:
            nearest = point
            scored_round, _ = point
            if scored_round >= state:
                break
    return nearest


@dataclass(frozen=True)
class Alarm:
    """The cause of an alarm, which is either a jump or a stall."""

    good_round: int
    """The last round whose state had a usual loss, or for a stall, the round of the last gain."""
    good_loss: float
    round: int
    """The first round whose loss raised the alarm."""
    loss: float

    @property
    def before(self) -> int:
        """The value for `tapestry run rollback --before`."""
        return self.good_round + 1


@dataclass(frozen=True)
class Curve:
    """A summary of a chain's held-out losses, which is all that the alarms need to remember."""

    round: int = -1
    """The round of the newest score."""
    lowest: tuple[float, ...] = ()
    """The two lowest losses. The higher one is the *usual* loss, so that a single false claim raises no alarm."""
    good: Score = (0, 0.0)
    """The last score that was close to the usual loss."""
    jump: Alarm | None = None
    """The current jump, which lasts until the loss is usual again."""
    stall: Alarm | None = None
    """The current stall, which lasts until the level improves or the loss jumps."""
    recent: tuple[Score, ...] = ()
    """The last `_RECENT_SCORES` scores, oldest first."""
    best: Score | None = None
    """The lowest score so far."""
    gain: Score | None = None
    """The round of the level's last improvement, and the level that it reached."""
    since_gain: int = 0
    """The number of scores since then."""
    noise: float = 0.0
    """A moving average of the change from one score to the next."""
    wait_rounds: int = 0
    """Twice the length of the longest stall that ended with a gain after all. Shorter stalls raise no more alarms."""
    low_round: int = 0
    """The last round in which the loss was not creeping upwards."""

    @property
    def better(self) -> Score | None:
        """The best score, if it is clearly better than the newest."""
        if self.best is None:
            return None
        _, best_loss = self.best
        _, newest_loss = self.recent[-1]
        return self.best if best_loss < (1 - _MIN_GAIN) * newest_loss else None

    def after(self, roster: Roster) -> "Curve":
        """Return the curve with the score in the roster of the chain's next record, if it has one."""
        point = loss_in(roster)
        return self if point is None else self.with_loss(*point)

    def with_loss(self, round_number: int, loss: float) -> "Curve":
        """Return the curve with one more score, unless it already has one that is as new."""
        if round_number <= self.round:
            return self
        point = (round_number, loss)
        best = point if self.best is None or loss <= self.best[1] else self.best
        recent = (*self.recent, point)[-_RECENT_SCORES:]
        curve = replace(self, round=round_number, recent=recent, best=best)

        # A loss near the usual one ends a jump, and one above the whole margin begins a jump.
        # Between these two thresholds the alarm stays as it is, so that a noisy loss does not switch it on and off.
        usual_loss = max(self.lowest, default=loss)
        margin = max(_JUMP_NATS, _JUMP_SHARE * usual_loss)
        if loss <= usual_loss + _SOUND_SHARE * margin:
            two_lowest = tuple(sorted((*self.lowest, loss))[:2])
            curve = replace(curve, lowest=two_lowest, good=point, jump=None)
        elif self.jump is not None or loss > usual_loss + margin:
            jump = Alarm(*self.good, *point) if self.jump is None else self.jump
            return replace(curve, jump=jump, stall=None, since_gain=0)

        change = abs(loss - self.recent[-1][1]) if self.recent else 0.0
        return replace(curve, noise=0.9 * self.noise + 0.1 * change)._with_level()

    def _with_level(self) -> "Curve":
        """Compare the level of the recent scores with its last gain, and begin or end a stall."""
        losses = [loss for _, loss in self.recent]
        level = median_high(losses)
        if self.gain is None or level < (1 - _MIN_GAIN) * self.gain[1]:
            return self._with_gain(level)

        gain_round, gain_level = self.gain
        scores = self.since_gain + 1
        is_creeping = min(losses) - gain_level > max(_CREEP * gain_level, 4 * self.noise)
        low_round = self.low_round if is_creeping else self.round
        has_crept_long = self.round > low_round + self.wait_rounds

        # The noisier the scores are, the more of them it takes to rule out a gain.
        has_enough_scores = scores * _MIN_GAIN * level >= min(2 * self.noise, max(losses) - min(losses))
        has_waited = self.round >= max(_PATIENCE * gain_round, gain_round + self.wait_rounds)
        is_flat = has_enough_scores and has_waited

        stall = self.stall
        if stall is None and scores >= _RECENT_SCORES and (is_flat or has_crept_long):
            stall = Alarm(*self.gain, *self.recent[-1])
        return replace(self, since_gain=scores, low_round=low_round, stall=stall)

    def _with_gain(self, level: float) -> "Curve":
        """Note that the level has improved, which ends any stall."""
        reached_round = min(round_number for round_number, loss in self.recent if loss <= (1 + _MIN_GAIN) * level)
        wait_rounds = self.wait_rounds
        if self.stall is not None:
            stalled_rounds = self.round - self.stall.good_round
            wait_rounds = max(wait_rounds, min(2 * stalled_rounds, _MAX_WAIT_ROUNDS))
        return replace(
            self, gain=(reached_round, level), since_gain=0, stall=None, wait_rounds=wait_rounds, low_round=self.round
        )


def curve_at(roster_of: RosterOf, head: int, evenly: int = 1) -> Curve:
    """Return the curve of a stored chain, from a number of records that is logarithmic in its length.

    It samples records at doubling distances from both ends, and up to `evenly` more at equal distances. If they show a
    jump, bisection then finds where it began.
    """

    @cache
    def point_in(round_number: int) -> Score | None:
        roster = roster_of(round_number) if round_number <= head else None
        return None if roster is None else loss_in(roster)

    from_start = [2**power for power in range(head.bit_length())]
    from_end = [head + 1 - distance for distance in from_start]
    stride = 1 + head // evenly
    sampled = {*from_start, *from_end, *range(head, 0, -stride)}

    curve = Curve()
    for _ in range(2 * head.bit_length()):
        curve = Curve()
        scored_rounds: dict[int, int] = {}
        for round_number in sorted(sampled):
            point = point_in(round_number)
            if point is not None:
                scored_rounds[round_number] = point[0]
                curve = curve.with_loss(*point)
        if curve.jump is None:
            break

        # Add the record halfway between the last good sample and the next sample.
        good_round, _ = curve.good
        last_good = max(record for record, scored_round in scored_rounds.items() if scored_round <= good_round)
        next_sample = min((record for record in sampled if record > last_good), default=last_good)
        sampled.add((last_good + next_sample) // 2)
    return curve
