"""Checks the Latin letters that a font claims to show against the heights of its glyphs.

In every ordinary typeface "a" is short, "b" is tall and "p" hangs below the baseline. Glyph numbers and scrambled
tables that happen to look like letters do not follow this pattern.
"""

import statistics

from peers.documents.pdf.glyphs import Glyph

_SHORT = "acemnorsuvwx"
_TALL = "bdhklABDEFHKLMNPRST"
_HANGING = "gpqy"
_MIN_JUDGED_LETTERS = 10
_MAX_MISFIT_SHARE = 0.35


def confirms_letters(glyph_by_letter: dict[str, Glyph]) -> bool:
    """Return whether there are short and tall letters, and nearly all have the expected shape."""
    short = [letter for letter in _SHORT if letter in glyph_by_letter]
    tall = [letter for letter in _TALL if letter in glyph_by_letter]
    if len(short) < 3 or not tall or not _are_upright(glyph_by_letter):
        return False
    x_height = _x_height(glyph_by_letter)
    misfits = sum(not _is_short(glyph_by_letter[letter], x_height) for letter in short)
    misfits += sum(_top(glyph_by_letter[letter]) < 1.15 * x_height for letter in tall)
    misfits += sum(not _hangs(glyph_by_letter[letter], x_height) for letter in _HANGING if letter in glyph_by_letter)
    return misfits <= len(glyph_by_letter) // 20


def contradicts_letters(glyphs: list[Glyph]) -> bool:
    """Return whether many letters have an impossible shape. Small capitals, which are all alike, do not."""
    glyph_by_letter = {glyph.text: glyph for glyph in glyphs if len(glyph.text) == 1 and glyph.text in _SHORT + _TALL}
    short = [glyph for letter, glyph in glyph_by_letter.items() if letter in _SHORT]
    if len(glyph_by_letter) < _MIN_JUDGED_LETTERS or len(short) < 6 or not _are_upright(glyph_by_letter):
        return False
    if not short[0].style.font.is_embedded:
        return False  # The shapes are those of whichever font this machine has.
    x_height = _x_height(glyph_by_letter)
    misfits = sum(not _is_short(glyph, x_height) for glyph in short)
    tall = [glyph for letter, glyph in glyph_by_letter.items() if letter in _TALL]
    if misfits:
        misfits += sum(_top(glyph) < 1.1 * x_height or _hangs(glyph, x_height) for glyph in tall)
    return misfits > _MAX_MISFIT_SHARE * len(glyph_by_letter)


def _are_upright(glyph_by_letter: dict[str, Glyph]) -> bool:
    return all(glyph.style.angle == 0 and glyph.style.size > 0 for glyph in glyph_by_letter.values())


def _x_height(glyph_by_letter: dict[str, Glyph]) -> float:
    return statistics.median_low(_top(glyph_by_letter[letter]) for letter in _SHORT if letter in glyph_by_letter)


def _top(glyph: Glyph) -> float:
    return (glyph.ink.top - glyph.y) / glyph.style.size


def _hangs(glyph: Glyph, x_height: float) -> bool:
    return (glyph.y - glyph.ink.bottom) / glyph.style.size > 0.2 * abs(x_height)


def _is_short(glyph: Glyph, x_height: float) -> bool:
    return abs(_top(glyph) - x_height) <= 0.15 * abs(x_height) and not _hangs(glyph, x_height)
