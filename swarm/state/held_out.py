"""The held-out loss on record, and the alarm when it jumps. Pure.

Trainers on the run's own text all score the same held-out sequences. Each states the loss of a round's base in its
join, so every peer reads the same curve from the commit records. With fragments, one round in so many has a loss.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import reduce
from statistics import median_low

from swarm.state.roster import Roster

RECENT = 8
"""Losses before a jump that it is measured against."""
_LEAST_NATS, _LEAST_SHARE = 0.25, 0.1
"""A jump is above the usual loss by both of these."""


def loss_in(roster: Roster) -> float | None:
    """The held-out loss of the state before a roster's round; None if no seat states one.

    The median, so that fewer than half of the seats cannot move it.
    """
    losses = [seat.held_out for seat in roster.seats if seat.held_out is not None]
    return median_low(losses) if losses else None


def loss_near(roster_of: Callable[[int], Roster | None], state: int, fragments: int) -> tuple[int, float] | None:
    """The nearest round with a measured loss, and that loss. Later rounds come first: they show a state's damage."""
    for number in (*range(state, state + fragments), *range(state - 1, max(-1, state - 1 - fragments), -1)):
        if (roster := roster_of(number + 1)) is not None and (loss := loss_in(roster)) is not None:
            return number, loss
    return None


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
    """The end of a chain's held-out losses."""

    recent: tuple[tuple[int, float], ...] = ()
    """Rounds with their states' losses, oldest first. Losses of a jump are not among them."""
    jump: Jump | None = None
    """Lasts until the loss is usual again."""

    def after(self, roster: Roster) -> "Curve":
        """The curve with the roster of the chain's next record."""
        loss = loss_in(roster)
        return self if loss is None else self.with_loss(roster.round - 1, loss)

    def with_loss(self, round_number: int, loss: float) -> "Curve":
        # The second lowest, so that one false claim raises no alarm.
        usual = max(sorted(earlier for _, earlier in self.recent)[:2], default=loss)
        margin = max(_LEAST_NATS, _LEAST_SHARE * usual)
        if loss <= usual + margin:
            return Curve((*self.recent, (round_number, loss))[-RECENT:])
        # A loss that was already on its way up is no good one to go back to.
        good = next(point for point in reversed(self.recent) if point[1] <= usual + margin / 2)
        return replace(self, jump=self.jump or Jump(*good, round_number, loss))


def curve_at(roster_of: Callable[[int], Roster | None], head: int, fragments: int) -> Curve:
    """The curve of a kept chain, from a number of records that grows with the logarithm of its length.

    It reads the last losses, and others at doubling distances from both ends. Bisection finds the rounds of a jump.
    """
    losses: dict[int, float] = {}

    def read(round_number: int) -> None:
        for number in range(round_number, max(0, round_number - fragments), -1):
            if (roster := roster_of(number)) is not None and (loss := loss_in(roster)) is not None:
                losses[number - 1] = loss
                return

    back = 0
    while back < head:
        read(head - back)
        back += fragments if back < RECENT * fragments else back
    for power in range(head.bit_length()):
        read(2**power)
    curve = Curve()
    for _ in range(head.bit_length() + 1):
        curve = reduce(lambda curve, point: curve.with_loss(*point), sorted(losses.items()), Curve())
        if curve.jump is None or curve.jump.round - curve.jump.good_round <= fragments:
            break
        read((curve.jump.good_round + curve.jump.round + fragments + 1) // 2)
    return curve
