"""Decides whether text is visible when its font is not in the file.

A viewer takes such a font from its machine. If this machine has none for the script, rendering shows no ink, although
the reader sees the text. So such a glyph counts as visible if nothing on the page could hide it.
"""

from collections.abc import Iterator

import numpy as np
import pypdfium2.raw as pdfium_c
from numpy.typing import NDArray

from peers.documents.colours import Colour, is_visible_on
from peers.documents.pdf.geometry import Box
from peers.documents.pdf.glyphs import Glyph
from peers.documents.pdf.objects import PageObject, PageObjects
from peers.documents.pdf.rendering import BATCH_BOXES, SAMPLES, Image, Renderer

_MAX_COVERED_SHARE = 0.4


def may_lack_font(glyph: Glyph) -> bool:
    """Return whether neither the file nor a substitute font on this machine has an outline for a glyph."""
    if glyph.style.font.is_embedded:
        return False
    if not glyph.text:
        return True
    font = pdfium_c.FPDFTextObj_GetFont(glyph.owner.handle)
    outline = pdfium_c.FPDFFont_GetGlyphPath(font, ord(glyph.text[0]), 1.0)
    return pdfium_c.FPDFGlyphPath_CountGlyphSegments(outline) <= 0


def find_unobstructed(
    renderer: Renderer, background: Image, objects: PageObjects, annotations: list[Box], glyphs: list[Glyph]
) -> Iterator[Glyph]:
    """Yield the glyphs that are opaque, unclipped, in no layer, under nothing, and on a contrasting background."""
    if not glyphs:
        return
    topmost = _topmost_objects(renderer, objects, annotations)
    clips = {owner: owner.clip_boxes() for owner in {glyph.owner for glyph in glyphs}}
    for start in range(0, len(glyphs), BATCH_BOXES):
        batch = glyphs[start : start + BATCH_BOXES]
        cells = [_body_box(glyph) for glyph in batch]
        behind = renderer.sample(background, renderer.pixel_edges(cells))[:, SAMPLES // 2, SAMPLES // 2].tolist()
        for glyph, cell, area, colour in zip(batch, cells, renderer.pixel_areas(cells), behind, strict=True):
            owner = glyph.owner
            if owner.marks.is_optional or pdfium_c.FPDFPageObj_HasTransparency(owner.handle):
                continue
            if not all(clip.holds_centre_of(cell) for clip in clips[owner]):
                continue
            is_covered = topmost[area] > owner.index
            if not is_covered.size or is_covered.mean() > _MAX_COVERED_SHARE:
                continue
            if is_visible_on(Colour.from_bytes(*owner.fill_colour()), Colour.from_bytes(*colour)):
                yield glyph


def _body_box(glyph: Glyph) -> Box:
    """Return the glyph's cell, with some extent even if its font gives it none."""
    reach = glyph.style.size / 4
    return Box.around([glyph.cell, Box(glyph.x, glyph.y, glyph.x + reach, glyph.y + reach)])


def _topmost_objects(renderer: Renderer, objects: PageObjects, annotations: list[Box]) -> NDArray[np.uint32]:
    """Return for each pixel the index of the last picture or filled shape whose bounds include it."""
    covers = sorted(
        [*objects.pictures, *filter(PageObject.is_solid_shape, objects.shapes)], key=lambda item: item.index
    )
    topmost = renderer.new_mask().astype(np.uint32)
    for item, area in zip(covers, renderer.pixel_areas([item.bounds() for item in covers]), strict=True):
        topmost[area] = item.index
    for area in renderer.pixel_areas(annotations):
        topmost[area] = np.iinfo(np.uint32).max
    return topmost
