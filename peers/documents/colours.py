"""Decides whether a reader can make out text, from its colour, size and font. All formats share these thresholds.

The thresholds are far below those for comfortable reading, because pale or small print is still part of a document.
"""

import re
from typing import NamedTuple

MIN_FONT_SIZE_PT = 2.5
"""Smaller text is a row of specks on a page or a screen. The smallest print on labels has about 4 points."""
MIN_CONTRAST_RATIO = 1.2
"""As WCAG defines it: 1 for equal colours and 21 for black on white. #eaeaea on white is just above this threshold."""
_MIN_CHANNEL_DIFFERENCE = 0.2
"""Colours that differ this much in one channel can be told apart by their hue, as red on an equally bright green."""
_PLACEHOLDER_FONT = re.compile(r"redacted|blokk|flow[ -]?(?:block|circular|rounded)", re.IGNORECASE)


class Colour(NamedTuple):
    """An sRGB colour. Each channel, and the opacity `alpha`, is between 0 and 1."""

    red: float
    green: float
    blue: float
    alpha: float = 1.0

    @classmethod
    def from_bytes(cls, red: int, green: int, blue: int, alpha: int = 255) -> Colour:
        """Return the colour for channels between 0 and 255."""
        return cls(red / 255, green / 255, blue / 255, alpha / 255)

    def over(self, background: Colour) -> Colour:
        """Return the colour that results from painting this one on an opaque background."""
        remainder = 1 - self.alpha
        return Colour(
            self.red * self.alpha + background.red * remainder,
            self.green * self.alpha + background.green * remainder,
            self.blue * self.alpha + background.blue * remainder,
        )


BLACK = Colour(0.0, 0.0, 0.0)
WHITE = Colour(1.0, 1.0, 1.0)


def is_visible_on(text: Colour, background: Colour) -> bool:
    """Return whether text of one colour, which may be translucent, can be seen on an opaque background."""
    painted = text.over(background)
    channel_difference = max(abs(painted[channel] - background[channel]) for channel in range(3))
    if channel_difference >= _MIN_CHANNEL_DIFFERENCE:
        return True
    darker, lighter = sorted((luminance(painted), luminance(background)))
    return (lighter + 0.05) / (darker + 0.05) >= MIN_CONTRAST_RATIO


def is_legible_size(font_size_pt: float) -> bool:
    """Return whether text of this size, after all scaling, can be read."""
    return font_size_pt >= MIN_FONT_SIZE_PT


def is_placeholder_font(name: str) -> bool:
    """Return whether a font is one of the well-known ones that draw bars or scribbles for all letters."""
    return _PLACEHOLDER_FONT.search(name) is not None


def luminance(colour: Colour) -> float:
    """Return the relative luminance of an opaque colour, which is 0 for black and 1 for white."""
    return 0.2126 * _linear(colour.red) + 0.7152 * _linear(colour.green) + 0.0722 * _linear(colour.blue)


def _linear(channel: float) -> float:
    """Undo the transfer function of sRGB."""
    if channel <= 0.04045:
        return channel / 12.92
    return ((channel + 0.055) / 1.055) ** 2.4
