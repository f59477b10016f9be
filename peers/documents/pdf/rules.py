"""Finds the vertical lines of tables, which divide cells that are no further apart than words."""

import bisect

from peers.documents.pdf.objects import PageObjects

_MAX_WIDTH_PT = 3.0
_MIN_HEIGHT_PT = 6.0
_MAX_COMPARED_RULES = 256


class VerticalRules:
    def __init__(self, objects: PageObjects) -> None:
        boxes = objects.bounds_NE[objects.drawings]
        left, bottom, right, top = boxes.T
        self.boxes = boxes[(right - left <= _MAX_WIDTH_PT) & (top - bottom >= _MIN_HEIGHT_PT)]
        self._rules = sorted(((left + right) / 2, bottom, top) for left, bottom, right, top in self.boxes.tolist())

    def cross(self, left: float, right: float, y: float) -> bool:
        """Return whether a rule passes between two points at the same height."""
        first = bisect.bisect_left(self._rules, (left,))
        last = min(bisect.bisect_left(self._rules, (right,)), first + _MAX_COMPARED_RULES)
        return first < last and any(bottom <= y <= top for _, bottom, top in self._rules[first:last])
