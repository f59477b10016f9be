"""The held-out loss on record, and the alarms when it jumps or stops falling. Pure.

Trainers on the run's own text all score the same held-out sequences. Each states its newest score in its join, with
that base's age. So every peer reads the same curve from the commit records.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, reduce
from statistics import median_high, median_low

from swarm.chain.participant import MAX_HELD_OUT_AGE
from swarm.chain.roster import Roster

Point = tuple[int, float]
"""A round, and the held-out loss of the state after it."""
_MIN_NATS, _MIN_SHARE = 0.25, 0.1
"""A jump is above the usual loss by both of these."""
_SOUND = 0.2
"""The share of that margin within which a state is worth going back to."""
_RECENT = 7
"""The loss's level is the median of so many scores. A stall lasts at least as many."""
_GAIN, _CREEP = 0.001, 0.02
"""A loss is better if it is lower by the first share. It creeps upward if all recent scores are higher by the other."""
_PATIENCE = 1.25
"""Losses fall with a power of the rounds, so the wait for a gain grows with the run: up to this times its age."""
_MAX_WAIT_ROUNDS = 600
"""Two days of a public run. Its loss rises every morning, when the PCs of the night leave."""


def loss_in(roster: Roster) -> Point | None:
    """The newest loss that a roster's seats know; None if none states one.

    Medians, so that fewer than half of those seats cannot move it.
    """
    stated = [
        (participant.held_out_age, participant.held_out)
        for participant in roster.participants
        if participant.held_out is not None
    ]
    if not stated:
        return None
    age = median_low(age for age, _ in stated)
    # An even number of seats has two middle losses. The lower one may be an old score, from before a damage.
    middle = sorted(stated, key=lambda each: each[1])[(len(stated) - 1) // 2 : len(stated) // 2 + 1]
    return max(0, roster.round - 1 - age), min(middle, key=lambda each: abs(each[0] - age))[1]


def loss_near(roster_of: Callable[[int], Roster | None], state: int, fragments: int = 1) -> Point | None:
    """The first measured loss from a state on, since it shows that state's damage; else the last one before it.

    Trainers score once in a pass over the fragments, which may be longer than joins repeat a score.
    """
    found = None
    for number in range(max(1, state), state + max(MAX_HELD_OUT_AGE, 2 * fragments) + 1):
        if (roster := roster_of(number)) is None:
            break
        found = loss_in(roster) or found
        if found is not None and found[0] >= state:
            break
    return found


@dataclass(frozen=True)
class Jump:
    """The cause of an alarm: a jump, or a stall."""

    good_round: int
    """The last round whose state had a usual loss; in a stall, that of the last gain."""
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
    """A summary of a chain's held-out losses, for the alarm."""

    round: int = -1
    lowest: tuple[float, ...] = ()
    """The two lowest losses. The higher one is the usual loss, so that one false claim raises no alarm."""
    good: Point = (0, 0.0)
    jump: Jump | None = None
    """Lasts until the loss is usual again."""
    stall: Jump | None = None
    """Lasts until the level gains again, or the loss jumps."""
    recent: tuple[Point, ...] = ()
    best: Point | None = None
    gain: Point | None = None
    """The level after its last gain, and the round that reached it."""
    since_gain: int = 0
    """Scores."""
    noise: float = 0.0
    """A moving average of the change from one score to the next."""
    wait_rounds: int = 0
    """Twice the longest stall that a gain has ended. Shorter ones raise no more alarms."""
    low_round: int = 0
    """The last round in which the loss did not creep."""

    @property
    def better(self) -> Point | None:
        """The best score, if it is clearly better than the newest."""
        return self.best if self.best is not None and self.best[1] < (1 - _GAIN) * self.recent[-1][1] else None

    def after(self, roster: Roster) -> "Curve":
        """The curve with the roster of the chain's next record."""
        point = loss_in(roster)
        return self if point is None else self.with_loss(*point)

    def with_loss(self, round_number: int, loss: float) -> "Curve":
        if round_number <= self.round:
            return self
        point = round_number, loss
        best = point if self.best is None or loss <= self.best[1] else self.best
        curve = replace(self, round=round_number, recent=(*self.recent, point)[-_RECENT:], best=best)
        usual = max(self.lowest, default=loss)
        margin = max(_MIN_NATS, _MIN_SHARE * usual)
        # Between the two limits nothing changes, so that a noisy loss does not raise and end the alarm by turns.
        if loss <= usual + _SOUND * margin:
            curve = replace(curve, lowest=tuple(sorted((*self.lowest, loss))[:2]), good=point, jump=None)
        elif self.jump is not None or loss > usual + margin:
            return replace(curve, jump=self.jump or Jump(*self.good, *point), stall=None, since_gain=0)
        change = abs(loss - self.recent[-1][1]) if self.recent else 0.0
        return replace(curve, noise=0.9 * self.noise + 0.1 * change)._with_level()

    def _with_level(self) -> "Curve":
        losses = [loss for _, loss in self.recent]
        level = median_high(losses)
        if self.gain is None or level < (1 - _GAIN) * self.gain[1]:
            reached = next(number for number, loss in self.recent if loss <= (1 + _GAIN) * level)
            ended = min(2 * (self.round - self.stall.good_round), _MAX_WAIT_ROUNDS) if self.stall else 0
            curve = replace(self, wait_rounds=max(self.wait_rounds, ended), low_round=self.round)
            return replace(curve, gain=(reached, level), since_gain=0, stall=None)
        (since, lowest), scores = self.gain, self.since_gain + 1
        creeps = min(losses) - lowest > max(_CREEP * lowest, 4 * self.noise)
        low_round = self.low_round if creeps else self.round
        # The noisier the scores, the more of them it takes to see a gain.
        is_clear = scores * _GAIN * level >= min(2 * self.noise, max(losses) - min(losses))
        stands = is_clear and self.round >= max(_PATIENCE * since, since + self.wait_rounds)
        stalls = scores >= _RECENT and (stands or self.round > low_round + self.wait_rounds)
        stall = self.stall or (Jump(*self.gain, *self.recent[-1]) if stalls else None)
        return replace(self, since_gain=scores, low_round=low_round, stall=stall)


def curve_at(roster_of: Callable[[int], Roster | None], head: int, evenly: int = 1) -> Curve:
    """The curve of a kept chain, from a number of records that grows with the logarithm of its length.

    It reads records at doubling distances from both ends, and up to `evenly` at equal distances. Bisection then finds
    where a jump began.
    """

    @cache
    def point_in(number: int) -> Point | None:
        roster = roster_of(number) if number <= head else None
        return None if roster is None else loss_in(roster)

    steps = [2**power for power in range(head.bit_length())]
    numbers, curve = {*steps, *(head + 1 - step for step in steps), *range(head, 0, -1 - head // evenly)}, Curve()
    for _ in range(2 * head.bit_length()):
        points = {number: point for number in sorted(numbers) if (point := point_in(number)) is not None}
        curve = reduce(lambda curve, point: curve.with_loss(*point), points.values(), Curve())
        if curve.jump is None:
            break
        good = max(number for number, point in points.items() if point[0] <= curve.good[0])
        numbers.add((good + min((number for number in numbers if number > good), default=good)) // 2)
    return curve
