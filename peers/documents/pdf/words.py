"""Relates glyphs to their neighbours by position alone, before it is known which are visible and form lines."""

import itertools
from collections import defaultdict
from collections.abc import Collection

from peers.documents.pdf.glyphs import Glyph
from peers.documents.pdf.scripts import is_unspaced

_UNSPACED_WORD_GLYPHS = 2
_SHADOW_PT = 1.5


def split_words(glyphs: list[Glyph]) -> list[list[Glyph]]:
    """Split glyphs at their gaps. In a script without spaces, each pair counts as a word."""
    words: list[list[Glyph]] = []
    for glyph in glyphs:
        if words and _continues_word(words[-1], glyph):
            words[-1].append(glyph)
        else:
            words.append([glyph])
    return words


def _continues_word(word: list[Glyph], glyph: Glyph) -> bool:
    if is_unspaced(glyph.text) and len(word) >= _UNSPACED_WORD_GLYPHS:
        return False
    previous = word[-1].cell
    horizontal_gap = max(glyph.cell.left - previous.right, previous.left - glyph.cell.right)
    vertical_gap = max(glyph.cell.bottom - previous.top, previous.bottom - glyph.cell.top)
    return max(horizontal_gap, vertical_gap) < 0.1 * glyph.style.size


def find_shadowed(glyphs: Collection[Glyph], others: list[Glyph]) -> set[Glyph]:
    """Return the glyphs that one of the others repeats in nearly the same place, for a shadow, a halo or fake bold."""
    if not glyphs:
        return set()
    others_by_place: dict[tuple[str, float, float], list[Glyph]] = defaultdict(list)
    for other in others:
        others_by_place[other.text, other.x // _SHADOW_PT, other.y // _SHADOW_PT].append(other)

    shadowed: set[Glyph] = set()
    for glyph in glyphs:
        column, row = glyph.x // _SHADOW_PT, glyph.y // _SHADOW_PT
        places = itertools.product([glyph.text], (column - 1, column, column + 1), (row - 1, row, row + 1))
        if any(other is not glyph for place in places for other in others_by_place.get(place, ())):
            shadowed.add(glyph)
    return shadowed
