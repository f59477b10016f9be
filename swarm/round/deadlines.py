"""Computes how long to wait in each phase of a round, from what was observed in earlier ones.

deadline = median + mad_factor x MAD of the last observations, between the charter's floor and ceiling. Without
observations it is the caller's first guess, or the ceiling. MAD is the median absolute deviation, taken as at least a
quarter of the median.

The charter may name the slowest link that rounds wait for (`deadlines.slowest_bps`). Then each phase's ceiling grows by
the time that this model's bytes may need, and the all-reduce gets at least the time that its plan needs.
"""

from collections import deque
from enum import StrEnum
from operator import mul
from statistics import median

import msgspec

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.manifest import Deadlines
from swarm.reduce.plan import ReducePlan

_KEPT = 32
_SLOWEST_BYTES_PER_S = 500_000.0
"""In a peer's very first round no time has been observed. Then links slower than this are not waited for, unless the
charter names the slowest one."""
_MIN_SPREAD = 0.25
"""As a share of the median. A few equal observations have a MAD of zero, and say little about the next one."""
_MAX_DOUBTS = 32
"""Attempts after which a deadline stops growing; any sensible ceiling is reached long before."""


class Phase(StrEnum):
    """The timed phases of a round. Each has its own observations."""

    JOIN = "join"
    """From a peer's join to the last one. A leader counts from the join of half of the electorate."""
    REDUCE = "reduce"
    """From the roster to the last chunk's result, less the time spent on silent peers (swarm.reduce.attempt)."""
    SCORE = "score"
    """From the leader's question about a candidate base to its proposal."""
    VOTE = "vote"
    """From the proposal to the certificate. It always gets its ceiling."""


HEADROOM = 2.0
"""Factor on the seconds that the bytes need: links have other traffic, and the last results follow the last parts."""
_VECTORS = {Phase.JOIN: 0.0, Phase.REDUCE: 2 * HEADROOM, Phase.SCORE: 0.0, Phase.VOTE: 1.0}
"""Encoded vectors that may pass a link in each phase. Voters may have to fetch missing results by digest."""
_PASSES = {Phase.JOIN: 4, Phase.REDUCE: 1, Phase.SCORE: 6, Phase.VOTE: 6}
"""Times that a peer may go through its state in each phase: to hand out a base, judge an update, step, hash, store."""


def scaled_deadlines(run: Run, phase: Phase) -> Deadlines:
    """The charter's deadlines for a model of this size; unchanged if the charter names no slowest link.

    The floor grows too: with one slow machine, peers that begin together end a pass over the state apart, or more.
    """
    rule = run.charter.deadlines
    if not rule.are_scaled:
        return rule
    more_s = _VECTORS[phase] * run.vector_s + _PASSES[phase] * run.pass_s
    return msgspec.structs.replace(rule, floor_s=rule.floor_s + run.pass_s, ceiling_s=rule.ceiling_s + more_s)


def deadline_s(observed_s: list[float], rule: Deadlines, first_guess_s: float | None = None) -> float:
    """Seconds to wait, from durations of the same phase in earlier rounds."""
    if not observed_s:
        return rule.ceiling_s if first_guess_s is None else min(first_guess_s, rule.ceiling_s)
    middle = median(observed_s)
    spread = max(median(abs(value - middle) for value in observed_s), _MIN_SPREAD * middle)
    return clamp_deadline_s(middle + rule.mad_factor * spread, rule)


def clamp_deadline_s(seconds: float, rule: Deadlines) -> float:
    """A deadline, brought between the charter's floor and ceiling."""
    return min(max(seconds, rule.floor_s), rule.ceiling_s)


def reduce_limit_s(run: Run, roster: Roster, plan: ReducePlan) -> float:
    """How long the owners of this roster's chunks wait for those below. All peers compute the same value.

    The median of the joins counts, unless the plan's bytes need longer at the rates that the joins give.
    """
    rule = run.charter.deadlines
    if not rule.are_scaled:
        return clamp_deadline_s(roster.reduce_s, rule)
    vectors = [plan.vectors_through(participant) for participant in range(len(roster.participants))]
    rates_bps = [min(participant.up_bps, participant.down_bps, rule.fastest_bps) for participant in roster.participants]
    slowness = (rule.slowest_bps / max(rate, rule.slowest_bps) for rate in rates_bps)
    needed_s = HEADROOM * run.vector_s * max(map(mul, vectors, slowness))
    most_s = rule.ceiling_s + HEADROOM * run.vector_s * max(vectors)
    return min(max(roster.reduce_s, rule.floor_s, needed_s), most_s)


class AdaptiveDeadlines:
    """A peer's observations, by phase."""

    def __init__(self) -> None:
        self._observed_s: dict[Phase, deque[float]] = {phase: deque(maxlen=_KEPT) for phase in Phase}

    def observe(self, phase: Phase, seconds: float) -> None:
        self._observed_s[phase].append(seconds)

    def usual_s(self, phase: Phase) -> float:
        """The median of what was observed; 0 if nothing was."""
        return median(self._observed_s[phase]) if self._observed_s[phase] else 0.0

    def of_run(self, run: Run, phase: Phase, attempt: int) -> float:
        """The deadline of a phase under a run's rules."""
        rule, sized = run.charter.deadlines, scaled_deadlines(run, phase)
        if phase is Phase.VOTE:
            return sized.ceiling_s  # a quick leader's usual time is too short for others
        guess_s = None
        if phase not in (Phase.JOIN, Phase.SCORE):  # the time to score a model cannot be guessed
            both_ways_s = 2 * run.encoded_bytes_total / _SLOWEST_BYTES_PER_S
            guess_s = 5 * rule.floor_s + (sized.ceiling_s - rule.ceiling_s if rule.are_scaled else both_ways_s)
        return self.limit_s(phase, attempt, sized, guess_s)

    def limit_s(self, phase: Phase, attempt: int, rule: Deadlines, first_guess_s: float | None = None) -> float:
        """The deadline of a phase, half as long again for every failed attempt, never above the ceiling.

        `rule` is the result of `scaled_deadlines` for this phase.
        """
        limit = deadline_s(list(self._observed_s[phase]), rule, first_guess_s)
        return min(limit * 1.5 ** min(attempt - 1, _MAX_DOUBTS), rule.ceiling_s)
