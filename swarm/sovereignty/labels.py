"""The four labels of data sets, in order from `open` to `private`.

A label only says how tight the restriction is. `gate.py` decides what each label permits, and `labelling.py` which
files have it.
"""

from collections.abc import Iterable
from enum import StrEnum


class Label(StrEnum):
    """Ordered by declaration: every label forbids at least as much as the labels before it."""

    OPEN = "open"
    """May go anywhere."""
    CONTROLLED = "controlled"
    """Only aggregates cross a border."""
    SOVEREIGN = "sovereign"
    """Used inside its jurisdiction only; updates stay in the region, aggregates follow the charter's rule."""
    PRIVATE = "private"
    """Nothing derived from it leaves, unless the policy names a privacy tier that allows it."""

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
