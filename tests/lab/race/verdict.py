"""Decides a race from the curves. Pure.

The target is the worse of two final losses, Tapestry's and that of hivemind as released. Both therefore reach it.
"""

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Any

OURS = "Tapestry"
THEIRS = "hivemind"
PATCHED = "hivemind, patched"
Row = dict[str, Any]


def seconds_to(target: float, curve: Sequence[Sequence[float]]) -> float | None:
    """When a curve of (seconds, loss) first reaches the target, with straight lines between its points."""
    if curve[0][1] <= target:
        return curve[0][0]
    for (before_s, before), (at_s, loss) in pairwise(curve):
        if loss <= target:
            return round(before_s + (at_s - before_s) * (before - target) / (before - loss), 1)
    return None


def best_settings(tried: Iterable[Row], link_mbit: int) -> dict[str, Row]:
    """The tried settings with the lowest final loss on a link, as released and patched."""
    rows = [row for row in tried if row["setting"]["link_mbit"] == link_mbit and row["bits_per_byte"] is not None]
    settings: dict[str, Row] = {}
    for row in sorted(rows, key=lambda row: row["bits_per_byte"]):
        settings.setdefault(PATCHED if row["setting"]["patched"] else THEIRS, row["setting"])
    return dict(sorted(settings.items()))


def judge_race(heats: dict[str, Row]) -> Row:
    """The race on one link, from each contestant's figures."""
    target = max(heats[name]["bits_per_byte"] for name in (OURS, THEIRS))
    seconds = {name: seconds_to(target, heat["curve"]) for name, heat in heats.items()}
    ours_s = seconds[OURS]
    theirs_s = seconds[THEIRS]
    return {
        "target_bits_per_byte": target,
        "is_sooner": ours_s is not None and theirs_s is not None and ours_s < theirs_s,
        "contestants": [{"name": name, "seconds_to_target": seconds[name], **heat} for name, heat in heats.items()],
    }
