"""Computes how long to wait in each phase of a round, from how long that phase took in earlier rounds.

    deadline = median + mad_factor x MAD of the last observations, kept between the charter's floor and ceiling

MAD is the median absolute deviation, and counts as at least a quarter of the median. Without any observations, the
deadline is a first guess or the ceiling.

Each phase's ceiling grows by the time that this model's bytes may need on the charter's slowest link, and the
all-reduce gets at least the time that its plan needs.
"""

from collections import deque
from enum import StrEnum
from statistics import median

from swarm.chain.roster import Roster
from swarm.chain.run import Run
from swarm.charter.manifest import Deadlines
from swarm.reduce.deadline_factory import deadline_rule
from swarm.reduce.plan import ReducePlan

_OBSERVATIONS_KEPT = 32
_FIRST_GUESS_FLOORS = 5
"""The first guess for an all-reduce is this many times the charter's floor, plus the time for its transfers."""
_MIN_SPREAD = 0.25
"""The smallest MAD, as a share of the median. A few equal observations have none, but say little about the next."""
_GROWTH_PER_ATTEMPT = 1.5
_MAX_GROWTH_STEPS = 32
"""A deadline stops growing after this many attempts. Any sensible ceiling is reached long before."""


class Phase(StrEnum):
    """The timed phases of a round, each of which has its own observations."""

    JOIN = "join"
    """From a peer's join to the last one. A leader counts from the moment when half of the trainers have joined."""
    REDUCE = "reduce"
    """From the roster to the last chunk's result, less the time spent on silent peers (`swarm.reduce.attempt`)."""
    SCORE = "score"
    """From the leader's request to score a candidate base to its proposal."""
    VOTE = "vote"
    """From the proposal to the certificate. This phase always gets its ceiling."""


HEADROOM = 2.0
"""The factor on the time that the bytes need. Links carry other traffic, and the last results follow the last parts."""
_VECTORS = {Phase.JOIN: 0.0, Phase.REDUCE: 2 * HEADROOM, Phase.SCORE: 0.0, Phase.VOTE: 1.0}
"""How many encoded vectors may cross a link in each phase. Voters may have to fetch missing results by digest."""
_PASSES = {Phase.JOIN: 4, Phase.REDUCE: 1, Phase.SCORE: 6, Phase.VOTE: 6}
"""How often a peer may pass over its state in each phase: to hand out a base, judge an update, step, hash and store."""


def scaled_deadlines(run: Run, phase: Phase) -> Deadlines:
    """Return the charter's deadlines for a phase, scaled to the size of the model."""
    return deadline_rule(run).deadlines(_VECTORS[phase], _PASSES[phase])


def deadline_s(observed_s: list[float], rule: Deadlines, first_guess_s: float | None = None) -> float:
    """Return how long to wait, given the durations of the same phase in earlier rounds."""
    if not observed_s:
        return rule.ceiling_s if first_guess_s is None else min(first_guess_s, rule.ceiling_s)
    median_s = median(observed_s)
    mad_s = median(abs(duration_s - median_s) for duration_s in observed_s)
    spread_s = max(mad_s, _MIN_SPREAD * median_s)
    return min(max(median_s + rule.mad_factor * spread_s, rule.floor_s), rule.ceiling_s)


def reduce_limit_s(run: Run, roster: Roster, plan: ReducePlan) -> float:
    """Return how long the owners of a roster's chunks wait for their inputs. All peers compute the same value.

    It is the median of the deadlines in the joins, unless the plan's bytes need longer at the rates in the joins.
    """
    rule = run.charter.deadlines
    # Loads are measured in vectors, and `run.vector_transfer_s` is the time of one vector on the slowest link.
    # If the charter names no such link, that time and `slowest_bps` are 0, which leaves only its floor and ceiling.
    loads = [plan.vectors_through(index) for index in range(len(roster.participants))]
    loads_at_own_rate: list[float] = []
    for load, participant in zip(loads, roster.participants, strict=True):
        rate_bps = min(participant.up_bps, participant.down_bps, rule.fastest_bps)
        time_share = rule.slowest_bps / max(rate_bps, rule.slowest_bps, 1)  # 0.1 on a link ten times as fast
        loads_at_own_rate.append(load * time_share)

    needed_s = HEADROOM * run.vector_transfer_s * max(loads_at_own_rate)
    ceiling_s = rule.ceiling_s + HEADROOM * run.vector_transfer_s * max(loads)
    return min(max(roster.reduce_s, rule.floor_s, needed_s), ceiling_s)


class AdaptiveDeadlines:
    """One peer's recent durations of each phase, and the deadlines that follow from them."""

    def __init__(self) -> None:
        self._observed_s: dict[Phase, deque[float]] = {phase: deque(maxlen=_OBSERVATIONS_KEPT) for phase in Phase}

    def observe(self, phase: Phase, seconds: float) -> None:
        """Remember how long a phase took."""
        self._observed_s[phase].append(seconds)

    def median_s(self, phase: Phase) -> float:
        """Return the median duration of a phase, or 0 if none was observed."""
        return median(self._observed_s[phase]) if self._observed_s[phase] else 0.0

    def limit_for_run(self, run: Run, phase: Phase, attempt: int) -> float:
        """Return the deadline of a phase in an attempt, under a run's rules."""
        scaled = scaled_deadlines(run, phase)
        if phase is Phase.VOTE:
            return scaled.ceiling_s  # a quick leader's usual time would be too short for the others
        if phase is not Phase.REDUCE:
            return self.limit_s(phase, attempt, scaled)  # the time to train or to score a model cannot be guessed

        transfer_s = deadline_rule(run).first_transfer_s(scaled)
        return self.limit_s(phase, attempt, scaled, _FIRST_GUESS_FLOORS * run.charter.deadlines.floor_s + transfer_s)

    def limit_s(self, phase: Phase, attempt: int, rule: Deadlines, first_guess_s: float | None = None) -> float:
        """Return the deadline of a phase, which grows by half with every failed attempt, up to the ceiling.

        `rule` is the result of `scaled_deadlines` for this phase.
        """
        first_attempt_s = deadline_s(list(self._observed_s[phase]), rule, first_guess_s)
        growth = _GROWTH_PER_ATTEMPT ** min(attempt - 1, _MAX_GROWTH_STEPS)
        return min(first_attempt_s * growth, rule.ceiling_s)
