"""Reads the curve of the held-out loss from the records.

Trainers on a run's shared corpus all score the same held-out sequences. When a trainer joins a round, it states its
newest loss and that loss's *age*, which is how many rounds old the scored base is. The round's roster keeps these
statements, so every peer reads the same curve from the records, and raises the same alarms (`loss_alarms.py`).
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cache
from statistics import median_low
from typing import NamedTuple

from swarm.chain.loss_alarms import (
    MIN_IMPROVEMENT,
    RECENT_SCORES,
    Alarm,
    JumpDetector,
    Score,
    StallDetector,
    next_swarm_size,
)
from swarm.chain.participant import MAX_HELD_OUT_AGE
from swarm.chain.roster import Roster
from swarm.charter.manifest import Charter, Corpus

RosterOf = Callable[[int], Roster | None]
"""Returns the roster of a round's record, if it is stored."""


class _StatedLoss(NamedTuple):
    age: int
    loss: float


def recorded_corpus(founding: Charter) -> Corpus | None:
    """Return the corpus whose held-out loss the records state, or None if the run was founded without any.

    It is chosen from the founding charter, so that all records have their loss on one text. The replay corpus is the
    last choice, because its loss may well rise while the model learns the run's own text.
    """
    data = founding.data
    return max(data.main_corpora or data.corpora, key=lambda corpus: corpus.share, default=None)


def loss_in(roster: Roster) -> Score | None:
    """Return the newest score that a roster's participants know, or None if none states one.

    Both the round and the loss are medians, so that fewer than half of those participants cannot move them.
    """
    stated = [
        _StatedLoss(participant.held_out_age, participant.held_out)
        for participant in roster.participants
        if participant.held_out is not None
    ]
    if not stated:
        return None
    median_age = median_low(entry.age for entry in stated)

    # An even number of losses has two middle ones. The lower one may be an old loss from before some damage, so take
    # the one whose age is nearer the median.
    by_loss = sorted(stated, key=lambda entry: entry.loss)
    middle = by_loss[(len(stated) - 1) // 2 : len(stated) // 2 + 1]
    median_loss = min(middle, key=lambda entry: abs(entry.age - median_age)).loss

    scored_round = roster.round - 1 - median_age  # an age of 0 means the base that this round started from
    return Score(max(0, scored_round), median_loss)


def loss_near(roster_of: RosterOf, state_round: int, fragments: int = 1) -> Score | None:
    """Return the first score measured at or after `state_round`, or failing that, the last one before it.

    A later score is preferred, because it shows any damage to that round's state.
    """
    # Trainers score once per pass over the fragments, which may take more rounds than they repeat a score for.
    last_round = state_round + max(MAX_HELD_OUT_AGE, 2 * fragments)
    nearest = None
    for round_number in range(max(1, state_round), last_round + 1):
        roster = roster_of(round_number)
        if roster is None:
            break
        score = loss_in(roster)
        if score is not None:
            nearest = score
            if score.round >= state_round:
                break
    return nearest


@dataclass(frozen=True)
class Curve:
    """A summary of a chain's held-out losses, which is all that the alarms need to remember."""

    recent: tuple[Score, ...] = ()
    """The last few scores, oldest first."""
    best: Score | None = None
    """The lowest score so far."""
    jump_detector: JumpDetector = field(default_factory=JumpDetector)
    stall_detector: StallDetector = field(default_factory=StallDetector)
    sizes: tuple[float, ...] = (0.0,)
    """The swarm's size at the recent scores: a round's tokens, smoothed by `next_swarm_size`, or 0 if unknown."""

    @property
    def round(self) -> int:
        """The round of the newest score, or -1 before the first."""
        return self.recent[-1].round if self.recent else -1

    @property
    def jump(self) -> Alarm | None:
        """The current jump, which lasts until the loss is usual again."""
        return self.jump_detector.alarm

    @property
    def stall(self) -> Alarm | None:
        """The current stall, which lasts until the loss improves or jumps."""
        return self.stall_detector.alarm

    @property
    def better(self) -> tuple[int, float] | None:
        """The round and the loss of the best score, if it is clearly better than the newest."""
        if self.best is not None and self.best.loss < (1 - MIN_IMPROVEMENT) * self.recent[-1].loss:
            return self.best.round, self.best.loss
        return None

    def after(self, roster: Roster) -> Curve:
        """Return the curve with the score in the roster of the chain's next record, if it has one."""
        score = loss_in(roster)
        return self if score is None else self.with_loss(score.round, score.loss, sum(roster.claimed_tokens()))

    def with_loss(self, round_number: int, loss: float, round_tokens: float = 0) -> Curve:
        """Return the curve with one more score, unless it already has one that is as new."""
        if round_number <= self.round:
            return self
        score = Score(round_number, loss)
        best = score if self.best is None or loss <= self.best.loss else self.best
        recent = (*self.recent, score)[-RECENT_SCORES:]
        swarm_size = next_swarm_size(self.sizes[-1], round_tokens, round_number - self.round)
        sizes = (*self.sizes, swarm_size)[-len(recent) :]

        jump_detector = self.jump_detector.with_score(score, swarm_size)
        if jump_detector.alarm is None:
            stall_detector = self.stall_detector.with_scores(recent, sizes)
        else:
            stall_detector = self.stall_detector.after_jump()
        return Curve(recent, best, jump_detector, stall_detector, sizes)


def curve_at(roster_of: RosterOf, head: int, even_samples: int = 1) -> Curve:
    """Return the curve of a stored chain up to round `head`, from a sample of its records."""
    return extend_curve(Curve(), 0, roster_of, head, even_samples)


def extend_curve(start: Curve, start_round: int, roster_of: RosterOf, head: int, even_samples: int) -> Curve:
    """Extend the curve of the records up to `start_round` to round `head`, reading logarithmically many records.

    It samples records at doubling distances from both ends, and up to `even_samples` more at equal distances. If they
    show a jump, bisection then finds where it began.
    """

    @cache
    def read(record_round: int) -> tuple[Score, int] | None:
        """Return the score in a record and the tokens of its round, or None if it has no score."""
        roster = roster_of(record_round) if start_round < record_round <= head else None
        score = None if roster is None else loss_in(roster)
        return None if roster is None or score is None else (score, sum(roster.claimed_tokens()))

    new_rounds = head - start_round
    distances = [2**power for power in range(new_rounds.bit_length())]
    from_start = [start_round + distance for distance in distances]
    from_end = [head + 1 - distance for distance in distances]
    stride = 1 + new_rounds // even_samples
    sampled_rounds = {*from_start, *from_end, *range(head, start_round, -stride)}

    curve = start
    max_bisections = 2 * new_rounds.bit_length()
    for _ in range(max_bisections):
        curve = start
        good_record = start_round
        for record_round in sorted(sampled_rounds):
            sample = read(record_round)
            if sample is None:
                continue
            score, round_tokens = sample
            curve = curve.with_loss(score.round, score.loss, round_tokens)
            if score.round <= curve.jump_detector.last_good.round:
                good_record = record_round
        if curve.jump is None:
            break
        later_records = (record_round for record_round in sampled_rounds if record_round > good_record)
        sampled_rounds.add((good_record + min(later_records, default=good_record)) // 2)
    return curve
