"""Recognises the text that OCR has added to a scan. It is never painted, but the reader sees it in the picture.

A word of such a layer is kept if the page shows something like print in its place. This leaves out the words under a
black or white box, whether that is part of the picture or was drawn over it later. Only another run of OCR could tell
whether the print says the same as the layer, so every page with such a layer is counted.

Shapes: N glyphs, S samples of one glyph.
"""

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from peers.documents.pdf import remarks
from peers.documents.pdf.geometry import Box
from peers.documents.pdf.glyphs import Glyph
from peers.documents.pdf.objects import PageObject, PageObjects
from peers.documents.pdf.rendering import BATCH_BOXES, Image, Renderer
from peers.documents.pdf.words import split_words
from peers.documents.remarks import Remark

_MIN_SCAN_SHARE = 0.5
_MAX_PATCH_SHARE = 0.25
_MAX_STAMP_GLYPHS = 80
"""A scanner or an archive may add this much text to a scan, which still needs OCR."""
_MAIN_TEXT_RATIO = 2
_MIN_PRINT_CONTRAST = 40
_BLACK = 40
_PAPER_TOLERANCE = 24
_MIN_PAPER_SHARE = 0.5
_MIN_COVERED_SHARE = 0.9
_OVERVIEW_STEP = 8


class OcrLayer(NamedTuple):
    printed: list[Glyph]
    """The glyphs of words that the picture shows."""
    on_blank_paper: list[Glyph]
    """The glyphs of words that nothing covers, but that the picture does not show either."""

    @property
    def is_confirmed(self) -> bool:
        """Whether the picture shows most of the layer's words."""
        return bool(self.printed) and len(self.printed) >= len(self.on_blank_paper)


def find_ocr_layer(
    renderer: Renderer, background: Image, objects: PageObjects, unseen: list[Glyph], seen_count: int
) -> tuple[list[Glyph], set[Remark]]:
    """Return those of the unseen glyphs that transcribe a scan, and the remarks on that scan."""
    pictures = [picture.bounds() for picture in objects.pictures]
    pictured_area = sum(picture.shared_area(renderer.bounds) for picture in pictures)
    fills_page = pictured_area >= _MIN_SCAN_SHARE * renderer.bounds.area
    is_scan = fills_page and _looks_like_paper(background)

    on_picture = renderer.glyphs_in(pictures, unseen)
    if not on_picture:
        lacks_ocr = is_scan and seen_count <= _MAX_STAMP_GLYPHS
        return [], {remarks.NO_TEXT} if lacks_ocr else set()

    scan = max(objects.pictures, key=lambda picture: picture.bounds().area)
    on_picture -= renderer.glyphs_in(_patches(objects, scan), unseen)
    candidates = [glyph for glyph in unseen if glyph in on_picture]
    transparent_owners = set(filter(_is_transparent, {glyph.owner for glyph in candidates}))
    transparent = [glyph for glyph in candidates if glyph.owner in transparent_owners]

    if not transparent:
        # Some programs paint the recognised text, and then the scan over it. But a picture of a page may also have
        # been laid over text to replace it, so the owner is told.
        if is_scan and len(candidates) > seen_count:
            layer = _match_with_picture(renderer, background, candidates)
            if layer.is_confirmed:
                return layer.printed, {remarks.MAYBE_HIDDEN}
        return [], set()

    is_main_text = len(transparent) > _MAIN_TEXT_RATIO * seen_count
    if not is_scan and not is_main_text:
        return [], set()
    layer = _match_with_picture(renderer, background, transparent)
    if layer.is_confirmed:
        return layer.printed, {remarks.OCR_LAYER if _looks_like_paper(background) else remarks.MAYBE_HIDDEN}
    if not is_main_text or not fills_page:
        return [], set()
    # The print may be too faint to detect, or the layer out of register. Then a white box shows only as a shape.
    boxes = [shape.bounds() for shape in objects.shapes if shape.index > scan.index and shape.is_solid_shape()]
    covered = renderer.glyphs_in(boxes, layer.on_blank_paper)
    return layer.printed + [glyph for glyph in layer.on_blank_paper if glyph not in covered], {remarks.MAYBE_HIDDEN}


def _patches(objects: PageObjects, scan: PageObject) -> list[Box]:
    """Return where small pictures are pasted on a scan. Black-and-white ones are its own print, stored apart."""
    scan_bounds = scan.bounds()
    later = [picture for picture in objects.pictures if picture.index > scan.index and not picture.is_bilevel_picture()]
    boxes = [picture.bounds() for picture in later]
    return [box for box in boxes if scan_bounds.holds_centre_of(box) and box.area < _MAX_PATCH_SHARE * scan_bounds.area]


def _is_transparent(owner: PageObject) -> bool:
    *_, opacity = owner.fill_colour()
    return opacity == 0 or owner.is_unpainted_text()


def _looks_like_paper(background: Image) -> bool:
    """Return whether most of a page has one light colour, which sets a scanned text apart from a photograph."""
    brightness = _overview(background)
    paper = np.median(brightness)
    return bool(paper >= 128 and np.mean(np.abs(brightness - paper) <= _PAPER_TOLERANCE) >= _MIN_PAPER_SHARE)


def _match_with_picture(renderer: Renderer, background: Image, glyphs: list[Glyph]) -> OcrLayer:
    """Sort the words of an OCR layer by what the page shows in their place. Covered words are omitted."""
    paper = float(np.median(_overview(background)))
    covered: set[Glyph] = set()
    blank: set[Glyph] = set()
    for start in range(0, len(glyphs), BATCH_BOXES):
        batch = glyphs[start : start + BATCH_BOXES]
        colours = renderer.sample(background, renderer.pixel_edges([_core_box(glyph) for glyph in batch]))
        brightness_NS = colours.mean(axis=-1).reshape(len(batch), -1)
        usual_N = np.median(brightness_NS, axis=1)
        usual_share_N = np.mean(np.abs(brightness_NS - usual_N[:, None]) <= _PAPER_TOLERANCE, axis=1)
        is_flat_N = np.ptp(brightness_NS, axis=1) < _MIN_PRINT_CONTRAST
        is_paper_N = np.abs(usual_N - paper) <= _PAPER_TOLERANCE
        is_dark_N = (usual_N < max(paper / 3, _BLACK)) & (usual_share_N >= _MIN_COVERED_SHARE)
        covered.update(batch[index] for index in np.flatnonzero(is_dark_N | (is_flat_N & ~is_paper_N)))
        blank.update(batch[index] for index in np.flatnonzero(is_flat_N & is_paper_N))

    layer = OcrLayer([], [])
    for word in split_words(glyphs):
        # OCR knows where a word is, but not where each of its letters is.
        letters = [glyph for glyph in word if glyph.text.isalnum()] or word
        covered_letters = sum(glyph in covered for glyph in letters)
        blank_letters = sum(glyph in blank for glyph in letters)
        if 3 * covered_letters >= len(letters):
            continue
        is_punctuation = not letters[0].text.isalnum()  # It may lie wholly above or below the sampled box.
        if 2 * (blank_letters + covered_letters) > len(letters) and not is_punctuation:
            layer.on_blank_paper.extend(word)
        else:
            layer.printed.extend(word)
    return layer


def _overview(image: Image) -> NDArray[np.float64]:
    """Return the brightness of pixels from all over the page."""
    pixels = np.ascontiguousarray(image[::_OVERVIEW_STEP, ::_OVERVIEW_STEP])
    return pixels.view(np.uint8).reshape(-1, 4)[:, :3].mean(axis=1)


def _core_box(glyph: Glyph) -> Box:
    """Return the area around a glyph in which even small letters have ink, and which any box over it covers."""
    size = glyph.style.size
    angle = math.radians(glyph.style.angle)
    cosine, sine = math.cos(angle), math.sin(angle)
    centre_x = (glyph.cell.left + glyph.cell.right) / 2
    centre_y = (glyph.cell.bottom + glyph.cell.top) / 2
    along = (centre_x - glyph.x) * cosine + (centre_y - glyph.y) * sine
    above = 0.3 * size
    x = glyph.x + along * cosine - above * sine
    y = glyph.y + along * sine + above * cosine
    half_width = size * (0.35 * abs(cosine) + 0.22 * abs(sine))
    half_height = size * (0.35 * abs(sine) + 0.22 * abs(cosine))
    return Box(x - half_width, y - half_height, x + half_width, y + half_height)
