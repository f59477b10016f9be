"""Refuses an auxiliary peer in a run whose rules have no seat for one."""

from swarm.charter.manifest import Charter
from swarm.errors import UsageError


def require_clock(charter: Charter) -> None:
    """Raises UsageError unless the run's rounds go by the clock."""
    if not charter.is_clocked:
        raise UsageError(
            f"--no-trainer: the run {charter.run.name} takes no auxiliary peers, since its charter has no "
            "training.round_seconds: take part with a trainer"
        )
