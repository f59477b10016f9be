"""The four labels that a data set can have, in order of strictness from `open` to `private`.

`gate.py` enforces what each label permits, and `files/labelling.py` determines which files have it.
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
    """Like `sovereign`, but no update leaves the peer unless `privacy` is `dp` or `secagg`. Joining a consortium that
    requires differential privacy sets it to `dp`."""

    @property
    def tightness(self) -> int:
        """The label's rank, from 0 for the loosest. Compare this, because labels themselves compare alphabetically."""
        return list(Label).index(self)


def strictest(labels: Iterable[Label]) -> Label:
    """Return the label of anything that is made from data with all these labels.

    Raises:
        ValueError: There are no labels.
    """
    return max(labels, key=lambda label: label.tightness)
