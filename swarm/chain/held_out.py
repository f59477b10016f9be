"""The held-out loss on record, and the alarm when it jumps. Pure.

Trainers on the run's own text all score the same held-out sequences. Each states its newest score in its join, with
that base's age. So every peer reads the same curve from the commit records.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache, reduce
from statistics import median_low

from swarm.chain.roster import Roster
from swarm.chain.seat import MAX_HELD_OUT_AGE

Point = tuple[int, float]
"""A round, and the held-out loss of the state after it."""
_LEAST_NATS, _LEAST_SHARE = 0.25, 0.1
"""A jump is above the usual loss by both of these."""
_SOUND = 0.2
"""The share of that margin within which a state is worth going back to."""


def loss_in(roster: Roster) -> Point | None:
    """The newest loss that a roster's seats know; None if none states one.

    Medians, so that fewer than half of those seats cannot move it.
    """
    stated = [(seat.held_out_age, seat.held_out) for seat in roster.seats if seat.held_out is not None]
    if not stated:
        return None
    return max(0, roster.round - 1 - median_low(age for age, _ in stated)), median_low(loss for _, loss in stated)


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
    good_round: int
    """The last round whose state had a usual loss."""
    good_loss: float
    round: int
    """The first round whose state had a high loss."""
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

    def after(self, roster: Roster) -> "Curve":
        """The curve with the roster of the chain's next record."""
        point = loss_in(roster)
        return self if point is None else self.with_loss(*point)

    def with_loss(self, round_number: int, loss: float) -> "Curve":
        if round_number <= self.round:
            return self
        lowest = tuple(sorted((*self.lowest, loss))[:2])
        usual = max(self.lowest, default=loss)
        margin = max(_LEAST_NATS, _LEAST_SHARE * usual)
        if loss <= usual + _SOUND * margin:
            return Curve(round_number, lowest, (round_number, loss))
        # Between the two limits nothing changes, so that a noisy loss does not raise and end the alarm by turns.
        jump = self.jump or (Jump(*self.good, round_number, loss) if loss > usual + margin else None)
        return replace(self, round=round_number, jump=jump)


def curve_at(roster_of: Callable[[int], Roster | None], head: int) -> Curve:
    """The curve of a kept chain, from a number of records that grows with the logarithm of its length.

    It reads records at doubling distances from both ends. Bisection then finds where a jump began.
    """

    @cache
    def point_in(number: int) -> Point | None:
        roster = roster_of(number) if number <= head else None
        return None if roster is None else loss_in(roster)

    steps = [2**power for power in range(head.bit_length())]
    numbers, curve = {*steps, *(head + 1 - step for step in steps)}, Curve()
    for _ in range(2 * head.bit_length()):
        points = {number: point for number in sorted(numbers) if (point := point_in(number)) is not None}
        curve = reduce(lambda curve, point: curve.with_loss(*point), points.values(), Curve())
        if curve.jump is None:
            break
        good = max(number for number, point in points.items() if point[0] <= curve.good[0])
        numbers.add((good + min((number for number in numbers if number > good), default=good)) // 2)
    return curve
