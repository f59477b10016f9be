"""Follows a peer's events to tell how far its run has got, how long the rest takes, and whether it is stalled.

The node reports the figures (`events.RunProgress`). A stalled run sends no events, so the answers also depend on the
present time, which callers give in Unix seconds.
"""

from typing import NamedTuple

from peers.terminal.figures import format_count, format_duration, format_percent, format_short_number
from swarm import events

# A round is late once it has taken a quarter longer than expected, and a run is stalled after three rounds' time,
# as on its page.
_LATE_FACTOR = 1.25
_MIN_DELAY_S = 5.0
_STALLED_FACTOR = 3
_MIN_STALL_S = 60.0
_STALL_WITHOUT_PACE_S = 1800.0
_EXTENDED_FACTOR = 1.5
"""A round that is expected to take this many times as long as the charter says needs an explanation."""
_HOW_TO_END = "`tapestry run finish --now` ends the run"


class RunState(NamedTuple):
    """The state of a run at one moment, with the words for it."""

    report: events.RunProgress
    waited_s: float
    """The time since the open round began."""
    is_stalled: bool

    @property
    def share(self) -> float | None:
        """The finished share of the plan, or None if the run has no planned end."""
        shares = [done / planned for done, planned, _ in self._plans]
        return min(1.0, max(shares)) if shares else None

    @property
    def _plans(self) -> list[tuple[int, int, str]]:
        """The amount that is done, the planned amount, and their unit, for each end that the run has planned."""
        report = self.report
        if report.last_round:
            return [(report.round, report.last_round, "rounds")]
        plans = [(report.tokens, report.planned_tokens, "tokens"), (report.round, report.planned_rounds, "rounds")]
        return [(done, planned, unit) for done, planned, unit in plans if planned]

    @property
    def remaining_s(self) -> float | None:
        """The estimated time to the planned end, or None if it is unknown, as it is in a stalled run."""
        report = self.report
        if report.remaining_s is None or self.is_stalled:
            return None
        # A run's first round is usually over before the trainers have started, so its few tokens show no pace.
        if report.round <= 1 and report.planned_tokens and not report.last_round:
            return None
        # A late round brings the end no nearer.
        return max(0.0, report.remaining_s - min(self.waited_s, report.round_s))

    @property
    def is_plan_spent(self) -> bool:
        """Whether the run has done all that it has planned, and continues until somebody finishes it."""
        report = self.report
        will_stop = report.last_round or (report.rests_after_plan and report.planned_tokens)
        return self.share == 1 and not will_stop

    @property
    def _expected_round_s(self) -> float:
        """The open round's length, or 0 if it is unknown. A run's first round also waits for the trainers to start."""
        return self.report.round_s if self.report.round else 0.0

    @property
    def is_late(self) -> bool:
        round_s = self._expected_round_s
        return round_s > 0 and self.waited_s > max(_LATE_FACTOR * round_s, round_s + _MIN_DELAY_S)

    def describe_plan(self) -> str:
        """Return the finished part of the plan and the time that is left."""
        share = self.share
        if share is None:
            return f"the run: {format_short_number(self.report.tokens)} tokens, and no planned end"
        done, planned, unit = max(self._plans, key=lambda plan: plan[0] / plan[1])
        format_amount = format_short_number if unit == "tokens" else "{:,}".format
        amount = f"{format_amount(done)} of {format_amount(planned)} {unit}"
        if done > planned:
            amount = f"{format_amount(done)} {unit}, {format_amount(planned)} were planned"
        parts = [format_percent(share), amount]
        if self.time_left:
            parts.append(self.time_left)
        return " · ".join(parts)

    @property
    def time_left(self) -> str:
        """The time to the planned end in words, or "" if there is nothing to say."""
        if self.share is None or self.is_stalled or self.is_plan_spent or self.report.is_resting:
            return ""
        remaining_s = self.remaining_s
        if remaining_s is None:
            return "time left not known yet"
        return f"about {format_duration(remaining_s)} left" if remaining_s >= 1 else "nearly done"

    def describe_round(self) -> str:
        """Return how long the open round has taken, and how that compares with its expected length."""
        report = self.report
        waited = format_duration(self.waited_s)
        if self.is_stalled:
            return f"stalled: no round for {waited}"
        if report.is_resting:
            return ""
        if not self._expected_round_s:
            return f"this round: {waited} so far"

        expected = format_duration(max(1.0, report.round_s))
        if self.is_late:
            return f"this round is late: {waited} so far, and {expected} were expected"
        text = f"this round: {waited} of about {expected}"
        if report.round_s > _EXTENDED_FACTOR * report.unextended_round_s + _MIN_DELAY_S and report.unextended_round_s:
            text += f" (faster peers would take {format_duration(report.unextended_round_s)})"
        return text

    def describe_spent_plan(self) -> str:
        """Return the notice that the run continues beyond its plan, or "" if it does not."""
        if not self.is_plan_spent:
            return ""
        report = self.report
        if 0 < report.planned_rounds <= report.round:
            plan = format_count(report.planned_rounds, "round")
        else:
            plan = f"{format_short_number(report.planned_tokens)} tokens"
        outlook = "peers keep waiting" if self.is_stalled else "training goes on"
        return f"the plan of {plan} is spent, but {outlook} until {_HOW_TO_END}"

    def describe_effect_of_pause(self) -> str:
        """Return a warning if the run cannot go on without this peer, and otherwise ""."""
        if not self.report.needed_for:
            return ""
        cause = {
            "quorum": "no other peer can take over this one's vote",
            "secure sums": "secure aggregation needs three members, and fewer are left",
            "training": "too few others train",
        }[self.report.needed_for]
        return f"warning: the run stalls during this pause, because {cause}"


class ProgressWatch:
    """Pass it every event of a peer with `see`, and ask for the progress with `at`."""

    def __init__(self) -> None:
        self._newest: tuple[events.RunProgress, float] | None = None
        """The node's last report, and its time."""
        self._has_trainer = False
        self._is_own_turn = False
        """Whether the trainer has yet to hand over its update. A long round is then slow, but not stalled."""

    def see(self, stamped: events.Stamped) -> None:
        event = stamped.event
        match event:
            case events.RunProgress():
                self._newest = (event, stamped.at)
            case events.NodeStarted():
                self._newest = None
                self._has_trainer = not event.is_auxiliary
                self._is_own_turn = self._has_trainer
            case events.RoundCommitted() | events.RoundRejected() if self._newest is not None:
                # The node's next report may take a moment, in which the run must no longer look stalled.
                report, _ = self._newest
                self._newest = (report, stamped.at + report.waited_s)
                self._is_own_turn = self._has_trainer
            case events.UpdateReady() | events.PrivacyBudgetSpent():
                self._has_trainer = isinstance(event, events.UpdateReady)
                self._is_own_turn = False
            case events.RunEnded() | events.NodeStopped():
                self._newest = None
            case _:
                pass

    def at(self, now_s: float, *, is_blocked: bool) -> RunState | None:
        """Return the progress, or None until the node has reported it.

        Args:
            is_blocked: Whether the peer knows a reason why no round can be committed (`WaitCauses.is_blocked`).
        """
        newest = self._newest  # A screen calls this from the thread that refreshes it.
        if newest is None:
            return None
        report, reported_at = newest
        waited_s = max(0.0, report.waited_s + now_s - reported_at)

        has_trainers = report.trainers != 0
        limit_s = max(_MIN_STALL_S, _STALLED_FACTOR * report.round_s)
        if has_trainers and not report.round_s:
            limit_s = _STALL_WITHOUT_PACE_S
        is_only_slow = has_trainers and self._is_own_turn
        is_stalled = is_blocked or (waited_s > limit_s and not is_only_slow)
        return RunState(report, waited_s, is_stalled and not report.is_resting)
