"""Finds the vertical lines of tables, which divide cells that are no further apart than words."""

import bisect

from peers.documents.pdf.objects import PageObject

_MAX_SHAPES = 5000
"""A page with more is a drawing."""
_MAX_WIDTH_PT = 3.0
_MIN_HEIGHT_PT = 6.0
_MAX_COMPARED_RULES = 256


class VerticalRules:
    def __init__(self, shapes: list[PageObject]) -> None:
        boxes = [shape.bounds() for shape in shapes] if len(shapes) <= _MAX_SHAPES else []
        rules = [box for box in boxes if box.width <= _MAX_WIDTH_PT and box.height >= _MIN_HEIGHT_PT]
        self._rules = sorted(rules, key=lambda rule: rule.left + rule.right)
        self._centres = [(rule.left + rule.right) / 2 for rule in self._rules]

    def cross(self, left: float, right: float, y: float) -> bool:
        """Return whether a rule passes between two points at the same height."""
        first = bisect.bisect_left(self._centres, left)
        last = min(bisect.bisect_right(self._centres, right), first + _MAX_COMPARED_RULES)
        return any(rule.bottom <= y <= rule.top for rule in self._rules[first:last])
