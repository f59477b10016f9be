"""Chooses the deadline rule of a run."""

from swarm.chain.run import Run
from swarm.legacy.fixed_deadlines import FixedDeadlines
from swarm.reduce.deadline_rule import DeadlineRule


def deadline_rule(run: Run) -> DeadlineRule:
    """Return the rule under the charter in force."""
    return DeadlineRule(run) if run.charter.deadlines.are_scaled else FixedDeadlines(run)
