"""Recognises the text that OCR has added to a scan. It is never painted, but the reader sees it in the picture.

A word of such a layer is kept if the page shows something like print in its place. This leaves out the words under a
black or white box, whether that is part of the picture or was drawn over it later.

Shapes: N glyphs, S samples of one glyph.
"""

import math
from typing import NamedTuple

import numpy as np

from peers.data.documents.pdf.geometry import Box
from peers.data.documents.pdf.glyphs import Glyph
from peers.data.documents.pdf.rendering import BATCH_BOXES, Image, Renderer
from peers.data.documents.pdf.scripts import is_unspaced

_MIN_PRINT_CONTRAST = 40
_PAPER_TOLERANCE = 24
_MIN_PAPER_SHARE = 0.5
_MIN_COVERED_SHARE = 0.9
_OVERVIEW_STEP = 8
_UNSPACED_WORD_GLYPHS = 2


class OcrLayer(NamedTuple):
    printed: list[Glyph]
    """The glyphs of words that the picture shows."""
    on_blank_paper: list[Glyph]
    """The glyphs of words that nothing covers, but that the picture does not show either."""


def looks_like_paper(background: Image) -> bool:
    """Return whether most of a page has one light colour, which sets a scanned text apart from a photograph."""
    brightness = _overview(background)
    paper = np.median(brightness)
    return bool(paper >= 128 and np.mean(np.abs(brightness - paper) <= _PAPER_TOLERANCE) >= _MIN_PAPER_SHARE)


def match_with_picture(renderer: Renderer, background: Image, glyphs: list[Glyph]) -> OcrLayer:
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
        is_dark_N = (usual_N < paper / 3) & (usual_share_N >= _MIN_COVERED_SHARE)
        covered.update(batch[index] for index in np.flatnonzero(is_dark_N | (is_flat_N & ~is_paper_N)))
        blank.update(batch[index] for index in np.flatnonzero(is_flat_N & is_paper_N))

    layer = OcrLayer([], [])
    for word in _words(glyphs):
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


def _overview(image: Image) -> np.ndarray[tuple[int, ...], np.dtype[np.float64]]:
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


def _words(glyphs: list[Glyph]) -> list[list[Glyph]]:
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
