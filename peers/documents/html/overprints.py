"""Finds passages that are positioned on top of each other, so that neither may be legible.

Without a layout, only passages that are measured from the same edges of the same box can be compared.
"""

from collections import defaultdict, deque
from typing import NamedTuple

from peers.documents.html.css.properties import Properties
from peers.documents.html.css.values import WINDOW_HEIGHT_PX, WINDOW_WIDTH_PX

_SAME_LINE_PX = 6.0
_NARROW_CHARACTER_EM = 0.25
"""Widths are underestimated, because converters position each word right behind the one before it."""
_MAX_LINE_CHARACTERS = 40
"""A longer passage may wrap."""
_MAX_COMPARED_IN_A_ROW = 32
"""Keeps the time in proportion to the page."""


class _Origin(NamedTuple):
    """The box and the edges from which a passage's offsets are measured. An edge is empty if the flow decides."""

    box: int
    horizontal_edge: str
    vertical_edge: str


class _Line(NamedTuple):
    start_px: float
    end_px: float
    y_px: float

    def overlaps(self, other: "_Line") -> bool:
        is_same_line = abs(self.y_px - other.y_px) < _SAME_LINE_PX
        return is_same_line and self.start_px < other.end_px and other.start_px < self.end_px


class PositionedPassages:
    """The first lines of a page's absolutely positioned passages."""

    def __init__(self) -> None:
        self._rows = defaultdict[tuple[_Origin, float], deque[_Line]](lambda: deque(maxlen=_MAX_COMPARED_IN_A_ROW))

    def add(self, properties: Properties, text: str, *, container: int, parent: int) -> bool:
        """Note a passage, and return whether it may lie on an earlier one.

        `container` is the number of the box in which it is positioned, and `parent` that of its parent's box.
        """
        horizontal_edge, x_px = _offset(properties, ("left", "right"), WINDOW_WIDTH_PX)
        vertical_edge, y_px = _offset(properties, ("top", "bottom"), WINDOW_HEIGHT_PX)
        # Without a vertical offset, a box stays at its height in the flow, which its siblings may share.
        origin = _Origin(container if vertical_edge else parent, horizontal_edge, vertical_edge)

        character_count = len(text.strip()[:_MAX_LINE_CHARACTERS])
        width_px = character_count * _NARROW_CHARACTER_EM * properties.fonts.own_px
        width_px = min(width_px, properties.length_px("width") or width_px)
        line = _Line(x_px, x_px + width_px, y_px)

        row = y_px // _SAME_LINE_PX
        neighbours = [other for near in (row - 1, row, row + 1) for other in self._rows.get((origin, near), ())]
        self._rows[origin, row].append(line)
        return any(line.overlaps(other) for other in neighbours)


def _offset(properties: Properties, edges: tuple[str, str], window_px: float) -> tuple[str, float]:
    """Return the edge from which a box is positioned along one axis, and its distance from that edge."""
    for edge in edges:
        offset_px = properties.length_px(edge, window_px)
        if offset_px is not None:
            return edge, offset_px + (properties.length_px(f"margin-{edge}", window_px) or 0.0)
    return "", properties.length_px(f"margin-{edges[0]}", window_px) or 0.0
