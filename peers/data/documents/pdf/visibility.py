"""Decides which glyphs of a page its reader sees."""

import itertools
import re

import pypdfium2.raw as pdfium_c

from peers.data.documents.colours import is_legible_size
from peers.data.documents.pdf import remarks
from peers.data.documents.pdf.annotations import Annotations
from peers.data.documents.pdf.geometry import Box
from peers.data.documents.pdf.glyphs import Glyph
from peers.data.documents.pdf.ink import Ink, measure_ink
from peers.data.documents.pdf.missing_fonts import find_unobstructed, may_lack_font
from peers.data.documents.pdf.objects import PageObject, PageObjects
from peers.data.documents.pdf.rendering import Image, Renderer, hide
from peers.data.documents.pdf.scans import looks_like_paper, match_with_picture
from peers.data.formats.remarks import Remark

_BLOCK = re.compile("[\u2580-\u2593\u25a0\u25ac\u25ae\u25fc\u2b1b]")
"""Filled rectangles. Some people type these over a name, so they count as shapes that can cover text."""
_UNPAINTED_MODES = (pdfium_c.FPDF_TEXTRENDERMODE_INVISIBLE, pdfium_c.FPDF_TEXTRENDERMODE_CLIP)
_MAX_CONDENSATION = 2.5
_MIN_SCAN_SHARE = 0.5
_MAX_STAMP_GLYPHS = 80
"""A scanner or an archive may add this much text to a scan, which still needs OCR."""


def mark_visible(
    renderer: Renderer, objects: PageObjects, annotations: Annotations, glyphs: list[Glyph]
) -> set[Remark]:
    """Set `is_visible` of each glyph, and return the remarks on what is uncertain."""
    inked = [glyph for glyph in glyphs if not glyph.is_blank]
    owners_of_text = {glyph.owner for glyph in inked if not _BLOCK.match(glyph.text)}
    owners_of_blocks = {glyph.owner for glyph in inked} - owners_of_text
    hide(owner for owner in objects.texts.values() if owner not in owners_of_blocks)
    background = renderer.render()

    unpainted_owners = set(filter(_is_unpainted, owners_of_text))
    legible = [glyph for glyph in inked if glyph.owner in owners_of_text and _is_legible(glyph, renderer.bounds)]
    painted = [glyph for glyph in legible if glyph.owner not in unpainted_owners]
    ink = measure_ink(renderer, background, painted)
    without_font = [glyph for glyph in painted if ink[glyph] is not Ink.MOST and may_lack_font(glyph)]
    for glyph in find_unobstructed(renderer, background, objects, annotations.drawn, without_font):
        ink[glyph] = Ink.MOST
    visible = _settle_partly_seen(painted, ink)

    unseen = [glyph for glyph in legible if glyph not in visible]
    recognised, found = _find_ocr_layer(renderer, background, objects, unseen, len(visible))
    visible.update(recognised)
    visible.update(glyph for glyph in inked if glyph.owner in owners_of_blocks and _is_legible(glyph, renderer.bounds))
    visible -= _glyphs_in(renderer, annotations.covers, inked)
    if visible & _glyphs_in(renderer, annotations.possible_covers, inked):
        found.add(remarks.MAYBE_HIDDEN)

    for glyph in inked:
        glyph.is_visible = glyph in visible
    _settle_blanks(glyphs)
    return found


def _is_unpainted(owner: PageObject) -> bool:
    return pdfium_c.FPDFTextObj_GetTextRenderMode(owner.handle) in _UNPAINTED_MODES


def _is_legible(glyph: Glyph, page: Box) -> bool:
    style = glyph.style
    return is_legible_size(min(style.size, style.em_width * _MAX_CONDENSATION)) and page.holds_centre_of(glyph.ink)


def _settle_partly_seen(glyphs: list[Glyph], ink: dict[Glyph, Ink]) -> set[Glyph]:
    """Return the visible glyphs. Faint punctuation and a single doubtful letter count if their neighbours are seen."""
    visible: set[Glyph] = set()
    for is_seen, members in itertools.groupby(glyphs, key=lambda glyph: ink[glyph] is Ink.MOST):
        run = list(members)
        letters = [glyph for glyph in run if glyph.text.isalnum()]
        is_doubtful = len(letters) <= 1 and all(ink[glyph] is Ink.PART for glyph in letters)
        has_ink = len(run) == 1 or any(ink[glyph] is Ink.PART for glyph in run)
        if is_seen or (is_doubtful and has_ink and len(run) < len(glyphs)):
            visible.update(run)
    return visible


def _settle_blanks(glyphs: list[Glyph]) -> None:
    """Hide the spaces within hidden text, which could otherwise split the visible words in the same place."""
    runs = [list(members) for _, members in itertools.groupby(glyphs, key=lambda glyph: glyph.is_blank)]
    for index, run in enumerate(runs):
        if run[0].is_blank:
            follows_visible = index > 0 and runs[index - 1][-1].is_visible
            precedes_visible = index + 1 < len(runs) and runs[index + 1][0].is_visible
            for glyph in run:
                glyph.is_visible = follows_visible or precedes_visible


def _glyphs_in(renderer: Renderer, boxes: list[Box], glyphs: list[Glyph]) -> set[Glyph]:
    """Return the glyphs whose centre is in one of the boxes."""
    if not boxes or not glyphs:
        return set()
    mask = renderer.new_mask()
    for area in renderer.pixel_areas(boxes):
        mask[area] = 1
    edges = renderer.pixel_edges([glyph.ink for glyph in glyphs])
    centres = (edges[:, :2] + edges[:, 2:]) / 2
    columns, rows = centres.clip(0, (mask.shape[1] - 1, mask.shape[0] - 1)).astype(int).T
    return set(itertools.compress(glyphs, mask[rows, columns].tolist()))


def _find_ocr_layer(
    renderer: Renderer, background: Image, objects: PageObjects, unseen: list[Glyph], seen_count: int
) -> tuple[list[Glyph], set[Remark]]:
    """Return those of the unseen glyphs that transcribe a scan, and remarks on that scan."""
    pictures = [picture.bounds() for picture in objects.pictures]
    pictured_area = sum(picture.shared_area(renderer.bounds) for picture in pictures)
    fills_page = pictured_area >= _MIN_SCAN_SHARE * renderer.bounds.area
    is_scan = fills_page and looks_like_paper(background)

    on_picture = _glyphs_in(renderer, pictures, unseen)
    if not on_picture:
        lacks_ocr = is_scan and seen_count <= _MAX_STAMP_GLYPHS
        return [], {remarks.NO_TEXT} if lacks_ocr else set()

    transparent_owners = set(filter(_is_transparent, {glyph.owner for glyph in on_picture}))
    transparent = [glyph for glyph in unseen if glyph in on_picture and glyph.owner in transparent_owners]
    if transparent:
        is_main_text = len(transparent) > seen_count
        if not is_scan and not is_main_text:
            return [], set()
        layer = match_with_picture(renderer, background, transparent)
        if len(layer.printed) >= len(layer.on_blank_paper):
            return layer.printed, set() if looks_like_paper(background) else {remarks.MAYBE_HIDDEN}
        # The print may be too faint to detect, or the layer may be out of register.
        if is_main_text and fills_page:
            return layer.printed + layer.on_blank_paper, {remarks.MAYBE_HIDDEN}
        return [], set()

    # Some programs paint the recognised text, and then the scan over it. But a picture of a page may also have been
    # laid over text to replace it, so the owner is told.
    if is_scan and len(on_picture) > seen_count:
        layer = match_with_picture(renderer, background, [glyph for glyph in unseen if glyph in on_picture])
        if len(layer.printed) >= len(layer.on_blank_paper) and layer.printed:
            return layer.printed, {remarks.MAYBE_HIDDEN}
    return [], set()


def _is_transparent(owner: PageObject) -> bool:
    *_, opacity = owner.fill_colour()
    return opacity == 0 or _is_unpainted(owner)
