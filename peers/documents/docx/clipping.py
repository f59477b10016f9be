"""Estimates what is cut off in a text box or a table cell of fixed size.

The estimates assume very tight print, so that they leave out only text that cannot fit.
"""

from math import inf
from typing import NamedTuple

_MIN_LETTER_AREA = 0.3
"""As a share of the font's size squared. An average Latin letter takes twice as much."""
_MIN_LINE_HEIGHT_PT = 8


class Room(NamedTuple):
    """The space for text. By default it grows as needed."""

    width_pt: float = inf
    height_pt: float = inf

    def clip(self, text: str, needed_area: float) -> str:
        """Return the lines that fit, or nothing if the text is far too long, since it is unknown where it is cut."""
        if self.height_pt == inf:
            return text
        if needed_area > self.width_pt * self.height_pt:
            return ""
        lines = [line for line in text.split("\n") if line]
        line_count = max(1, int(self.height_pt // _MIN_LINE_HEIGHT_PT))
        return text if len(lines) <= line_count else "\n".join(lines[:line_count])


def letter_area(text: str, size_pt: float) -> float:
    """Return the room that a text takes at least, in square points."""
    return len(text.strip()) * size_pt**2 * _MIN_LETTER_AREA
