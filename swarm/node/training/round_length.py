"""Plans how long a round's inner steps take, so that the swarm meets its token target in time.

    planned seconds = the charter's target_tokens / sum of the paces in the last committed roster

Every join states how fast its peer trains, and every peer holds the same last roster. So all peers plan the same length
from signed statements, without a common clock. A fast peer makes more inner steps in that time than a slow one.

In a run's first round no pace is known: the round then has the charter's `inner_steps`. If a plan turns out wrong, the
progress that peers announce in the DHT ends the round.
"""

import asyncio
from collections.abc import Mapping, Sequence, Set
from statistics import median_low

from swarm import events
from swarm.chain.roster import Roster
from swarm.charter.manifest import Training
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.storage.head import Head

LARGEST_PACE = 32.0
"""Times the median: a higher pace counts as this much, so that one peer's claim cannot make rounds empty."""
LONGEST_S = 86_400.0
EXCESS = 1.1
"""Times the target: announced progress is some seconds old, so it only ends rounds that are well above the target."""
OLDEST_PROGRESS_S = 5.0
"""Announced progress is extrapolated by at most this long, whatever clocks say."""
OVERRUN = 0.01
"""Share of a round that a peer may take longer, so that it still makes a step that almost fits."""
_ONE_STEP_S = 0.001
"""Asks for an update as soon as it has one step. With 0 seconds, a trainer hands over even none."""


def planned_s(target_tokens: int, paces: Sequence[float]) -> float | None:
    """Seconds from base to update in the next round; None if the round is counted in inner steps.

    Args:
        target_tokens: the charter's, 0 if rounds are counted in inner steps.
        paces: tokens per second of each contributor to the last round, 0 where it is not known.
    """
    pace = swarm_pace(paces)
    return min(target_tokens / pace, LONGEST_S) if target_tokens and pace else None


def swarm_pace(paces: Sequence[float]) -> float:
    """Tokens per second of all peers together. A pace counts up to `LARGEST_PACE` times the median."""
    known = [pace for pace in paces if pace > 0]
    if not known:
        return 0.0
    most = LARGEST_PACE * median_low(known)
    return sum(min(pace, most) for pace in known)


def is_round_over(
    target_tokens: int,
    round_number: int,
    electors: Set[PeerId],
    announced: Mapping[PeerId, wire.Announcement],
    now_s: float,
) -> bool:
    """Whether half of the electors are ready, or all peers together have made well more tokens than the target.

    A plan is too long if other peers train now than in the last round, and the first round has no plan. Then announced
    progress ends the round. Where a plan holds, it ends the round earlier.
    """
    if not target_tokens:
        return False
    working = {peer: entry for peer, entry in announced.items() if entry.round == round_number}
    ready = sum(peer in electors for peer, entry in working.items() if entry.phase == "ready")
    if 2 * ready >= len(electors):
        return True
    made = sum(
        entry.tokens + entry.tokens_per_s * min(max(0.0, now_s - entry.at), OLDEST_PROGRESS_S)
        for entry in working.values()
        if entry.phase == "training"
    )
    return made > EXCESS * target_tokens


def another_fits(*, elapsed_s: float, step_s: float, planned_s: float) -> bool:
    """Whether a step that takes `step_s` ends in time."""
    return elapsed_s + step_s <= planned_s * (1 + OVERRUN)


class StepBudget:
    """The seconds that a trainer gets for its next update, where rounds are due after steps or tokens."""

    is_open_ended = False
    """Whether a trainer that is cut off makes steps without a limit."""

    def __init__(self, me: PeerId, sink: events.Sink) -> None:
        self._me, self._sink = me, sink
        self._is_outside = False
        """Whether this peer has no vote, and had no seat in the last round of updates. Its join starts no deadline."""
        self._has_warned = False
        self._began_s: float | None = None
        """When the steps of the next update began."""
        self._seconds: float | None = None
        """None: the trainer makes the charter's number of steps."""
        self.step_s = 0.0
        """Seconds that the trainer's shortest step takes."""

    def plan(self, training: Training, head: Head, last: Roster | None, due_in_s: float) -> None:
        """Begins the round after a head, whose record has the roster `last`."""
        is_unseated = last is not None and last.has_updates and self._me not in last.index
        self._is_outside = is_unseated and self._me not in head.voter_set.peers
        if last is not None and not last.has_updates and self._began_s is not None:
            return  # the same steps go on
        if training.waits or self._began_s is None:
            self._began_s = monotonic_s()
        paces = (
            ()
            if last is None
            else [participant.tokens_per_s for participant in last.participants if participant.contributes]
        )
        self._seconds = planned_s(training.target_tokens, paces)
        if self._seconds is not None:
            pace = swarm_pace(paces)
            self._sink(events.RoundPlanned(round=head.round + 1, seconds=self._seconds, swarm_tokens_per_s=pace))

    def seconds(self, *, is_late: bool, has_carried: bool) -> float | None:
        """The time for more steps. `is_late`: a round went by without them. `has_carried`: the residual has some."""
        left_s = self._left_s
        # A peer without a seat gets each base after the others, so the planned time would end too late as well.
        if is_late and (self._is_outside or left_s is None or left_s < self.step_s):
            left_s = 0.0  # a late update would stay late for ever if it were given as many steps again
        return _ONE_STEP_S if left_s == 0.0 and not (is_late and has_carried) else left_s

    async def wait_out(self) -> None:
        """Holds a late update back: an early join starts the leader's deadline, and would make the other peers late."""
        await asyncio.sleep(0.0 if self._is_outside else self._left_s or 0.0)

    def warn_if_slow(self, round_number: int, limit_s: float) -> None:
        """Tells the user, one time, of steps that are dropped because each outlasts the rounds that could count it."""
        if 0 < limit_s < self.step_s and not self._has_warned:
            self._has_warned = True
            self._sink(events.TooSlow(round=round_number, step_s=self.step_s, limit_s=limit_s))

    def restart(self) -> None:
        """Notes that the steps of another update begin."""
        self._began_s = monotonic_s()

    def run_out(self) -> None:
        """Notes that the round is due. It still waits for a trainer that begins its steps anew."""

    @property
    def _left_s(self) -> float | None:
        if self._seconds is None or self._began_s is None:
            return None
        return max(0.0, self._seconds - (monotonic_s() - self._began_s))


class TimeBudget(StepBudget):
    """The same where rounds are due after seconds: a trainer gets the time until then."""

    is_open_ended = True

    def plan(self, training: Training, head: Head, last: Roster | None, due_in_s: float) -> None:
        self._began_s, self._seconds = monotonic_s(), due_in_s

    async def wait_out(self) -> None:
        """The round holds every update back until it is due."""

    def restart(self) -> None:
        self.run_out()

    def run_out(self) -> None:
        self._seconds = 0.0


def step_budget(training: Training, me: PeerId, sink: events.Sink) -> StepBudget:
    return TimeBudget(me, sink) if training.due == "seconds" else StepBudget(me, sink)
