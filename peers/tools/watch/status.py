"""Decides whether a watched run is making rounds, for the badge atop `tapestry watch` and the dashboard.

The page's figures know the run's plan and its end. The live view notices sooner when the rounds stop.
"""

from itertools import pairwise
from typing import NamedTuple

from peers.terminal.figures import format_duration
from peers.tools.page.figures import RESTING, STATE_LABELS, Figures
from peers.tools.page.pace import overdue_after_s
from swarm.telemetry.facts import Facts, value_of
from swarm.telemetry.view import SILENT_AFTER_S, View
from swarm.telemetry.warnings import RUN_RESTS

TRAINING = STATE_LABELS["training"]
STALLED = STATE_LABELS["paused"]
_TIMED_ROUNDS = 12
"""The number of recent rounds whose times give the run's pace."""


class Status(NamedTuple):
    """A run's state in a word or two, and the reason for it. The dashboard's script receives it as an array."""

    label: str
    reason: str = ""


def find_status(facts: Facts, live: View, figures: Figures | None, log_age_s: float) -> Status:
    """Return the run's status. `log_age_s` is the age of the view if it is from logs that have not grown since."""
    if figures is not None and figures.is_over:
        return Status(figures.state_label)
    if figures is not None and figures.is_resting:
        return Status(RESTING, RUN_RESTS)
    if not live.peers and not live.head:
        return Status("" if figures is None else figures.state_label)

    # A server logs nothing between two rounds.
    round_s = 0.0 if live.run is None else live.run.longest_round_s
    is_blocked = facts.absence is not None and facts.absence.pauses
    if log_age_s > max(SILENT_AFTER_S, 2 * round_s):
        reason = f"the last event was {format_duration(log_age_s)} ago, and all figures are from then"
        return Status(STALLED if is_blocked else "No recent events", reason)
    if not live.head:
        return Status(STATE_LABELS["waiting"])

    reason = "too few members are online" if is_blocked else _why_stalled(facts, live, figures)
    return Status(STALLED, reason) if reason else Status(TRAINING)


def _why_stalled(facts: Facts, live: View, figures: Figures | None) -> str:
    """Return why the run makes no rounds, or "" if it does."""
    if not any(row.is_live and row.state in ("joining", "training", "ready") for row in live.peers):
        return "no peer trains"

    committed_at = max((value_of(peer, "committed_at", float, 0.0) for peer in facts.peers.values()), default=0.0)
    if committed_at and live.at - committed_at > overdue_after_s(_longest_round_s(live)):
        return f"no round for {format_duration(live.at - committed_at)}"
    if figures is not None and figures.state == "paused" and not figures.may_be_behind and figures.round >= live.head:
        return "the next round is overdue"
    return ""


def _longest_round_s(live: View) -> float:
    """Return how long a round may take according to the charter or else the last rounds, or 0 if that is unknown."""
    if live.run is not None and live.run.longest_round_s:
        return live.run.longest_round_s
    timed = [row for row in live.rounds if row.at][-_TIMED_ROUNDS:]
    gaps_s = [later.at - earlier.at for earlier, later in pairwise(timed) if later.round == earlier.round + 1]
    return max([0.0, *gaps_s])
