"""Tells which glyphs leave ink on the page, by comparing renderings with and without text.

One comparison covers every way of hiding text: boxes, pictures, annotations, colours, opacity, clipping and layers.

Shapes: N glyphs, R rows, C columns, K colour channels, E the four edges of a box.
"""

from collections import defaultdict
from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from peers.documents.colours import Colour, is_visible_on
from peers.documents.pdf.geometry import Box
from peers.documents.pdf.glyphs import Glyph
from peers.documents.pdf.objects import PageObject
from peers.documents.pdf.rendering import BATCH_BOXES, SAMPLES, Image, Renderer, colour_difference, hide, show

_MAX_RENDERINGS = 8
_TOUCH_EM = 0.06
"""Neighbouring glyphs reach this far into each other's boxes without lying on top of each other."""
_MIN_BOX_PIXELS = 3.0
"""PDFium moves glyphs to whole pixels, so a thin one may be drawn beside its box."""
_MIN_MEASURED_PIXELS = 5.0
_MIN_SPAN_SHARE = 0.5
_MIN_ROW_SHARE = 0.4
CLEAR_DIFFERENCE = 64
NOISE_DIFFERENCE = 3


class Ink(IntEnum):
    """How much of a glyph can be seen."""

    NONE = 0
    PART = 1
    MOST = 2


def measure_ink(renderer: Renderer, background: Image, glyphs: list[Glyph]) -> dict[Glyph, Ink]:
    """Return how much of each glyph is seen. All text must be hidden from the renderer, as it was for `background`."""
    ink = dict.fromkeys(glyphs, Ink.NONE)
    for members in separate_overlapping(renderer, glyphs):
        owners = {glyph.owner for glyph in members}
        show(owners)
        image = renderer.render()
        hide(owners)
        for start in range(0, len(members), BATCH_BOXES):
            batch = members[start : start + BATCH_BOXES]
            ink.update(zip(batch, _compare(renderer, image, background, batch), strict=True))
    return ink


def separate_overlapping(renderer: Renderer, glyphs: list[Glyph]) -> list[list[Glyph]]:
    """Divide glyphs into groups, within which no text objects overlap. Most pages need just one.

    Rendered together, a covered word would pass for visible through the ink of the word that is typed over it.
    Where more objects overlap than there are groups, the last ones are omitted, since nobody can read such a pile.
    """
    glyphs_by_owner: dict[PageObject, list[Glyph]] = defaultdict(list)
    for glyph in glyphs:
        glyphs_by_owner[glyph.owner].append(glyph)

    boxes = [_inner_box(owned) for owned in glyphs_by_owner.values()]
    groups: list[list[Glyph]] = [[] for _ in range(_MAX_RENDERINGS)]
    group_bits = renderer.new_mask()
    for owner, area in zip(glyphs_by_owner, renderer.pixel_areas(boxes), strict=True):
        pixels = group_bits[area]
        taken = int(np.bitwise_or.reduce(pixels, axis=None))
        lowest_free_bit = ~taken & (taken + 1)
        group = lowest_free_bit.bit_length() - 1
        if group < _MAX_RENDERINGS:
            pixels |= lowest_free_bit
            groups[group] += glyphs_by_owner[owner]
    return [group for group in groups if group]


def _inner_box(glyphs: list[Glyph]) -> Box:
    box = glyphs[0].ink if len(glyphs) == 1 else Box.around(glyph.ink for glyph in glyphs)
    touch = _TOUCH_EM * glyphs[0].style.size
    dx = min(touch, box.width / 4)
    dy = min(touch, box.height / 4)
    return Box(box.left + dx, box.bottom + dy, box.right - dx, box.top - dy)


def _compare(renderer: Renderer, image: Image, background: Image, glyphs: list[Glyph]) -> list[Ink]:
    edges_NE = renderer.pixel_edges([glyph.ink for glyph in glyphs])
    sides_N2 = edges_NE[:, 2:] - edges_NE[:, :2]
    padding_N2 = np.maximum(_MIN_BOX_PIXELS - sides_N2, 0) / 2
    edges_NE += np.hstack([-padding_N2, padding_N2])

    painted_NRCK = renderer.sample(image, edges_NE)
    behind_NRCK = renderer.sample(background, edges_NE)
    difference_NRC = colour_difference(painted_NRCK, behind_NRCK)
    peak_N = difference_NRC.max(axis=(1, 2))

    has_contrast_N = peak_N >= CLEAR_DIFFERENCE
    for index in np.flatnonzero(~has_contrast_N & (peak_N > NOISE_DIFFERENCE)):
        row, column = divmod(int(difference_NRC[index].argmax()), SAMPLES)
        painted = Colour.from_bytes(*painted_NRCK[index, row, column].tolist())
        behind = Colour.from_bytes(*behind_NRCK[index, row, column].tolist())
        has_contrast_N[index] = is_visible_on(painted, behind)

    # A box often leaves the tips of letters uncovered, so the ink must extend over much of the glyph.
    is_inked_NRC = difference_NRC > peak_N[:, None, None] // 5
    is_inked_NR = is_inked_NRC.any(axis=2)
    is_inked_NC = is_inked_NRC.any(axis=1)
    is_narrow_N, is_low_N = (sides_N2 < _MIN_MEASURED_PIXELS).T
    spans_width_N = is_narrow_N | (_span_share(is_inked_NC) >= _MIN_SPAN_SHARE)
    spans_height_N = is_low_N | (_span_share(is_inked_NR) >= _MIN_SPAN_SHARE)
    # Empty rows in the middle are either the glyph's own, as in "=", or those of a bar across it.
    is_plain_behind_N = np.ptp(behind_NRCK[..., 1], axis=(1, 2)) < CLEAR_DIFFERENCE
    has_middle_N = is_low_N | is_plain_behind_N | (is_inked_NR.mean(axis=1) >= _MIN_ROW_SHARE)

    is_whole_N = spans_width_N & spans_height_N & has_middle_N
    levels_N = np.where(has_contrast_N, np.where(is_whole_N, Ink.MOST, Ink.PART), Ink.NONE)
    levels = list(Ink)
    return [levels[level] for level in levels_N.tolist()]


def _span_share(is_inked_NR: NDArray[np.bool_]) -> NDArray[np.float64]:
    """Return the share of each box between its first and its last inked row or column."""
    margins_N = is_inked_NR.argmax(axis=1) + is_inked_NR[:, ::-1].argmax(axis=1)
    return 1 - margins_N / SAMPLES
