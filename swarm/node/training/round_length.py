"""Plans how long a trainer's inner steps may take in each round.

The charter chooses one of three kinds of round:

- With `round_seconds`, rounds are *timed*, and the trainer gets the time until the round is due (`TimeBudget`).
- With `target_tokens`, all trainers aim to finish when the swarm has made that many tokens (`StepBudget`).
- With neither, each trainer makes `inner_steps` steps, which a planned time of None stands for (also `StepBudget`).

For a token target, the time is planned like this:

    planned seconds = the charter's target_tokens / the sum of the paces in the last committed roster

Every roster entry states its peer's *pace* in tokens per second, and every peer has the same last roster. So all peers
plan the same length without a common clock, and a fast peer makes more inner steps in that time than a slow one.

In a run's first round no pace is known, so that round has the charter's `inner_steps`. If a plan turns out to be too
long, the progress that peers announce in the DHT ends the round.

With `weights.bounded_claims`, no pace or progress counts for more than the median, so that no peer can shorten the
others' rounds. The rounds of unequal peers then hold more tokens than the target.
"""

import asyncio
from collections.abc import Mapping, Sequence, Set
from statistics import median_low

from swarm import events
from swarm.chain.roster import Roster
from swarm.charter.manifest import Charter, Training
from swarm.clock import monotonic_s
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.storage.head import Head

MAX_PACE_FACTOR = 32.0
"""A pace counts for at most this many times the median, so that one peer's claim cannot make the rounds empty."""
MAX_PLANNED_S = 86_400.0
"""No round is planned to take longer than a day."""
TARGET_EXCESS_FACTOR = 1.1
"""Announced progress is a few seconds old, so it ends a round only at this multiple of the target."""
MAX_PROGRESS_AGE_S = 5.0
"""Announced progress is extrapolated by at most this long, whatever the clocks say."""
OVERRUN = 0.01
"""A trainer may exceed its time by this share, so that it still makes a step that almost fits."""
_ROUND_TRIPS_BETWEEN_SYNCS = 4
"""A loop needs three to ask for outer momentum (`swarm.diloco.momentum_request`), and first ends its current step."""
_ONE_STEP_S = 0.001
"""A time that asks for an update after exactly one step. With 0 seconds, a trainer would deliver without any step."""


def wanted_round_s(training: Training, step_s: float, round_trip_s: float) -> float:
    """Return the length to which a peer asks to extend timed rounds under `min_round_steps`, or 0 if it does not.

    Frequent averaging gains most, so this is the shortest round that holds enough steps and keeps results fresh.

    Args:
        step_s: The duration of the trainer's steps.
        round_trip_s: The time from the peer's last offer to that round's result.
    """
    if not training.min_round_steps:
        return 0.0
    for_steps_s = training.min_round_steps * step_s
    for_results_s = _ROUND_TRIPS_BETWEEN_SYNCS * round_trip_s / training.fragments
    round_s = training.round_s_at(0.0, max(for_steps_s, for_results_s))
    # Tenths of a second are exact enough, and leave a trainer little room to hide data in this figure.
    return round(round_s, 1) if round_s > training.round_seconds else 0.0


def planned_s(target_tokens: int, paces: Sequence[float], *, bounds_claims: bool = False) -> float | None:
    """Return the time from base to update in the next round, or None if the round is counted in inner steps.

    Args:
        target_tokens: The charter's target, or 0 if it has none.
        paces: The tokens per second of each contributor to the last round, with 0 for unknown.
        bounds_claims: `Run.bounds_claims`.
    """
    pace = swarm_pace(paces, bounds_claims=bounds_claims)
    if not target_tokens or not pace:
        return None
    return min(target_tokens / pace, MAX_PLANNED_S)


def swarm_pace(paces: Sequence[float], *, bounds_claims: bool = False) -> float:
    """Return the tokens per second of all peers together, with each limited to a multiple of the median."""
    known_paces = [pace for pace in paces if pace > 0]
    if not known_paces:
        return 0.0
    max_factor = 1 if bounds_claims else MAX_PACE_FACTOR
    max_pace = max_factor * median_low(known_paces)
    return sum(min(pace, max_pace) for pace in known_paces)


def is_round_over(
    target_tokens: int,
    round_number: int,
    voters: Set[PeerId],
    announced: Mapping[PeerId, wire.Announcement],
    now_s: float,
    *,
    bounds_claims: bool = False,
) -> bool:
    """Return whether half of the voters are ready, or all peers together are well above the token target.

    This ends the first round, which has no plan, and rounds whose plan is too long because more peers train now than in
    the last round. A correct plan ends its round before this does.
    """
    if not target_tokens:
        return False
    in_round = {peer: announcement for peer, announcement in announced.items() if announcement.round == round_number}
    ready_voters = [peer for peer, announcement in in_round.items() if announcement.phase == "ready" and peer in voters]
    if 2 * len(ready_voters) >= len(voters):
        return True

    training = (announcement for announcement in in_round.values() if announcement.phase == "training")
    progress = [_estimate_tokens(announcement, now_s) for announcement in training]
    if bounds_claims and progress:
        median_tokens = median_low(progress)
        progress = [min(tokens, median_tokens) for tokens in progress]
    return sum(progress) > TARGET_EXCESS_FACTOR * target_tokens


def _estimate_tokens(announcement: wire.Announcement, now_s: float) -> float:
    """Extrapolate a peer's announced tokens to the present."""
    age_s = min(max(0.0, now_s - announcement.at), MAX_PROGRESS_AGE_S)
    return announcement.tokens + announcement.tokens_per_s * age_s


def another_step_fits(*, elapsed_s: float, step_s: float, planned_s: float) -> bool:
    """Return whether one more step of `step_s` would end within the planned time."""
    return elapsed_s + step_s <= planned_s * (1 + OVERRUN)


class StepBudget:
    """The time that a trainer gets for its next update, in a run whose rounds are due after steps or tokens."""

    is_open_ended = False
    """Whether a trainer that is cut off keeps making steps without a limit."""

    def __init__(self, me: PeerId, sink: events.Sink) -> None:
        self._me = me
        self._sink = sink
        self._is_outsider = False
        """Whether this peer has no vote and was not in the last roster with updates. The leader's deadline then does
        not start when it joins."""
        self._has_warned = False
        self._began_s: float | None = None
        """When the steps of the next update began."""
        self._planned_s: float | None = None
        """The planned time for those steps, or None if the trainer makes the charter's number of them."""
        self.step_s = 0.0
        """How long the trainer's shortest step takes."""

    def plan(self, charter: Charter, head: Head, last: Roster | None, due_in_s: float) -> None:
        """Plan the round after `head`, whose record has the roster `last`."""
        training = charter.training
        has_missed_roster = last is not None and last.has_updates and self._me not in last.index
        self._is_outsider = has_missed_roster and self._me not in head.voter_set.peers
        if last is not None and not last.has_updates and self._began_s is not None:
            return  # a record without updates does not interrupt the steps

        # A trainer that does not wait for results began these steps when it delivered its last update.
        if training.waits or self._began_s is None:
            self._began_s = monotonic_s()
        participants = () if last is None else last.participants
        paces = [participant.tokens_per_s for participant in participants if participant.contributes]
        self._planned_s = planned_s(training.target_tokens, paces, bounds_claims=charter.bounds_claims)
        if self._planned_s is not None:
            pace = swarm_pace(paces, bounds_claims=charter.bounds_claims)
            self._sink(events.RoundPlanned(round=head.round + 1, seconds=self._planned_s, swarm_tokens_per_s=pace))

    def seconds(self, *, is_late: bool, has_carried: bool) -> float | None:
        """Return the time for further steps, or None for the charter's number of steps.

        Args:
            is_late: Whether a round has gone by without the steps made so far.
            has_carried: Whether the residual holds entire updates that earlier rounds have not taken.
        """
        left_s = self._left_s
        if is_late and self._must_deliver_at_once(left_s):
            left_s = 0.0
        if left_s != 0.0:
            return left_s

        # The time is up. Unless there is late work to deliver, the update still needs one step.
        has_late_work = is_late and has_carried
        return 0.0 if has_late_work else _ONE_STEP_S

    def _must_deliver_at_once(self, left_s: float | None) -> bool:
        """Return whether further steps would make an update that is already late miss this round too."""
        if self._is_outsider:
            return True  # It gets each base after the others, so even the planned time would end too late for it.
        if left_s is None:
            return True  # With as many steps again, it would stay late for ever.
        return left_s < self.step_s

    async def wait_until_planned_time(self) -> None:
        """Hold a late update back until the planned time.

        An early join would start the leader's deadline, and so make the other peers late.
        """
        left_s = None if self._is_outsider else self._left_s
        await asyncio.sleep(0.0 if left_s is None else left_s)

    def warn_if_slow(self, round_number: int, limit_s: float) -> None:
        """Warn the user, once, if every step is dropped because it outlasts all the rounds that could count it."""
        if 0 < limit_s < self.step_s and not self._has_warned:
            self._has_warned = True
            self._sink(events.TooSlow(round=round_number, step_s=self.step_s, limit_s=limit_s))

    def restart(self) -> None:
        """Note that the steps of another update begin."""
        self._began_s = monotonic_s()

    def mark_due(self) -> None:
        """Note that the round is due. This changes nothing here, because the round waits for the trainer's steps."""

    @property
    def _left_s(self) -> float | None:
        """What remains of the planned time, or None if the round is counted in steps."""
        if self._planned_s is None or self._began_s is None:
            return None
        return max(0.0, self._planned_s - (monotonic_s() - self._began_s))


class TimeBudget(StepBudget):
    """The budget in a run with timed rounds, where a trainer gets the time until the round is due."""

    is_open_ended = True

    def plan(self, charter: Charter, head: Head, last: Roster | None, due_in_s: float) -> None:
        self._began_s = monotonic_s()
        self._planned_s = due_in_s

    async def wait_until_planned_time(self) -> None:
        """Return at once, because the round itself holds every update back until it is due."""

    def restart(self) -> None:
        self.mark_due()

    def mark_due(self) -> None:
        self._planned_s = 0.0


def step_budget(training: Training, me: PeerId, sink: events.Sink) -> StepBudget:
    """Return the budget that suits a charter's rule for when rounds are due."""
    return TimeBudget(me, sink) if training.due == "seconds" else StepBudget(me, sink)
