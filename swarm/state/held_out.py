"""The held-out loss on record, and the alarm when it jumps. Pure.

Trainers on the run's own text all score the same held-out sequences. Each states the loss of a round's base in its
join, so every peer reads the same curve from the commit records. With fragments, one round in so many has a loss.
"""

from dataclasses import dataclass, replace
from statistics import median_low

from swarm.state.roster import Roster

RECENT = 8
"""Losses before a jump that it is measured against."""
_LEAST_NATS, _LEAST_SHARE = 0.25, 0.1
"""A jump is above the highest recent loss by both of these."""


def loss_in(roster: Roster) -> float | None:
    """The held-out loss of the state before a roster's round; None if no seat states one.

    The median, so that fewer than half of the seats cannot move it.
    """
    losses = [seat.held_out for seat in roster.seats if seat.held_out is not None]
    return median_low(losses) if losses else None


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
        highest = max((earlier for _, earlier in self.recent), default=loss)
        if loss <= highest + max(_LEAST_NATS, _LEAST_SHARE * highest):
            return Curve((*self.recent, (round_number, loss))[-RECENT:])
        return replace(self, jump=self.jump or Jump(*self.recent[-1], round_number, loss))
