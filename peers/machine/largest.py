"""Finds the largest model that a machine trains on each rung. Pure."""

from bisect import bisect_left
from collections.abc import Sequence

from peers.machine.accelerator import Rung
from peers.machine.fit import Planned, compare
from peers.machine.needs import rungs_for
from swarm.charter.manifest import Charter


def largest(runs: Sequence[Charter], planned: Planned) -> dict[Rung, Charter | None]:
    """For each rung that the machine has, the last of `runs` that fits; they are in the order of their sizes."""
    return {rung: last_that_fits(runs, planned.on(rung)) for rung in rungs_for(runs[0], planned.choices)}


def last_that_fits(runs: Sequence[Charter], planned: Planned) -> Charter | None:
    def is_too_large(run: Charter) -> bool:
        return any(each.needed > each.there for each in compare(planned.needs(run), planned.room))

    fitting = bisect_left(runs, True, key=is_too_large)
    return runs[fitting - 1] if fitting else None
