"""The four labels of data sets, in order from `open` to `private`.

A label only says how tight the restriction is. `gate.py` decides what each label permits, and `labelling.py` which
files have it.
"""

from collections.abc import Iterable
from enum import StrEnum


class Label(StrEnum):
    """Each label forbids at least as much as the labels before it."""

    OPEN = "open"
    """Any peer may use the data. Sums may leave their region, and so may single updates if the charter allows it."""
    CONTROLLED = "controlled"
    """A peer's update stays in its region, and only aggregates of several members may leave."""
    SOVEREIGN = "sovereign"
    """Like `controlled`, but only a peer in the jurisdiction of `residency` may use the data."""
    PRIVATE = "private"
    """Like `sovereign`, but no update leaves the peer unless `privacy` is `dp` or `secagg`."""

    @property
    def tightness(self) -> int:
        """0 for the loosest. (As strings the labels compare alphabetically, which means nothing.)"""
        return list(Label).index(self)


def strictest(labels: Iterable[Label]) -> Label:
    """The label of anything made from data under all these labels.

    Raises:
        ValueError: there are no labels.
    """
    return max(labels, key=lambda label: label.tightness)
