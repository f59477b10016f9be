"""Recognises the text that OCR has added to a scan. It is never painted, but the reader sees it in the picture.

A word of such a layer is kept if the page shows something like print in its place. This leaves out the words under a
black or white box, whether that is part of the picture or was drawn over it later. Only another run of OCR could tell
whether the print says the same as the layer, so every page with such a layer is counted.

Shapes: G glyphs, S samples of each, E the four edges of a box.
"""

import ctypes

import numpy as np
import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c

from peers.documents.pdf.bulk import Floats, Integers, untyped
from peers.documents.pdf.characters import Characters, decode
from peers.documents.pdf.geometry import areas, centres, cropped, projected
from peers.documents.pdf.objects import PageObjects
from peers.documents.pdf.rendering import GRID, Image, Renderer, sample
from peers.documents.pdf.scripts import is_unspaced

_MAX_STAMP_GLYPHS = 80
"""A scanner or an archive may add this much text to a scan, which still needs OCR."""
_MIN_SCAN_SHARE = 0.5
_MAX_PATCH_SHARE = 0.25
_MIN_PRINT_CONTRAST = 40
_BLACK = 40
_PAPER_TOLERANCE = 24
_MIN_PAPER_SHARE = 0.5
_MIN_COVERED_SHARE = 0.9
_OVERVIEW_SAMPLES = 2003
_MAX_NAME_BYTES = 32


def is_pictured(page: pdfium.PdfPage, objects: PageObjects) -> bool:
    """Return whether pictures fill much of a page."""
    page_box = np.array([page.get_bbox()], dtype=np.float64)
    pictured_area = areas(cropped(objects.bounds_NE[objects.pictures], page_box)).sum()
    return bool(pictured_area > _MIN_SCAN_SHARE * areas(page_box)[0])


def lacks_ocr(page: pdfium.PdfPage, objects: PageObjects, seen_count: int) -> bool:
    """Return whether a page is a scan with no more text than a stamp."""
    if seen_count > _MAX_STAMP_GLYPHS or not is_pictured(page, objects):
        return False
    renderer = Renderer(page, objects, np.array([page.get_bbox()], dtype=np.float64), pixels_per_point=0.25)
    return measure_paper(renderer.render(objects.pictures))[1]


def measure_paper(image: Image) -> tuple[float, bool]:
    """Return the usual brightness, and whether most of the image has that light colour, unlike a photograph."""
    overview = _brightness(image, np.linspace(0, image.size - 1, _OVERVIEW_SAMPLES).astype(np.int64))
    paper = float(np.median(overview))
    return paper, bool(paper >= 128 and np.mean(np.abs(overview - paper) <= _PAPER_TOLERANCE) >= _MIN_PAPER_SHARE)


def find_patches(objects: PageObjects) -> Floats:
    """Return where small pictures are pasted on the largest. Black-and-white ones are its own print, stored apart."""
    picture_areas = areas(objects.bounds_NE[objects.pictures])
    is_later = np.arange(len(picture_areas)) > picture_areas.argmax()
    small = objects.pictures[is_later & (picture_areas < _MAX_PATCH_SHARE * picture_areas.max())]
    return objects.bounds_NE[[picture for picture in small if not _is_bilevel(int(objects.addresses_N[picture]))]]


def _is_bilevel(address: int) -> bool:
    """Return whether a picture is compressed as only black-and-white ones can be."""
    name = ctypes.create_string_buffer(_MAX_NAME_BYTES)
    last_filter = untyped(pdfium_c.FPDFImageObj_GetImageFilterCount)(address) - 1
    untyped(pdfium_c.FPDFImageObj_GetImageFilter)(address, last_filter, name, _MAX_NAME_BYTES)
    return name.value in (b"CCITTFaxDecode", b"JBIG2Decode")


def _brightness(image: Image, pixels: Integers) -> Floats:
    return sample(image, pixels)[..., :3].sum(axis=-1) / 3


def find_printed(renderer: Renderer, image: Image, characters: Characters, glyphs_G: Integers) -> Integers:
    """Return the glyphs of the words that the picture shows, or none if more of them are on blank paper."""
    paper, _ = measure_paper(image)
    brightness_GS = _brightness(image, renderer.locate(_core_boxes(characters, glyphs_G), GRID))
    usual_G = np.median(brightness_GS, axis=1)
    usual_share_G = np.mean(np.abs(brightness_GS - usual_G[:, None]) <= _PAPER_TOLERANCE, axis=1)
    is_flat_G = np.ptp(brightness_GS, axis=1) < _MIN_PRINT_CONTRAST
    is_paper_G = np.abs(usual_G - paper) <= _PAPER_TOLERANCE
    is_dark_G = (usual_G < max(paper / 3, _BLACK)) & (usual_share_G >= _MIN_COVERED_SHARE)

    # OCR knows where a word is, but not where each of its letters is. In a script without spaces, a pair is a word.
    text = decode(characters.codes_N[glyphs_G])
    is_unspaced_G = [is_unspaced(character) for character in text]
    starts_word_G = np.where(is_unspaced_G, glyphs_G % 2 == 0, characters.follows_gap_N[glyphs_G]).astype(bool)
    is_apart = np.diff(glyphs_G, prepend=-2, append=glyphs_G[-1] + 2) > 1
    words_G = np.cumsum(is_apart[:-1] | (starts_word_G & ~is_apart[1:]))
    is_covered = 3 * np.bincount(words_G, is_dark_G | (is_flat_G & ~is_paper_G)) >= np.bincount(words_G)
    # Punctuation may lie wholly above or below the sampled box.
    is_letter_G = np.array([character.isalnum() for character in text])
    is_blank = 2 * np.bincount(words_G, is_letter_G & (is_flat_G | is_dark_G)) > np.bincount(words_G, is_letter_G)
    is_printed_G = (~is_covered & ~is_blank)[words_G]
    return glyphs_G[is_printed_G & (is_printed_G.sum() >= (~is_covered & is_blank)[words_G].sum())]


def _core_boxes(characters: Characters, glyphs_G: Integers) -> Floats:
    """Return the area around each glyph in which even small letters have ink, and which any box over it covers."""
    sizes_G1 = characters.sizes_T[characters.owners_N[glyphs_G], None]
    upwards_G = characters.directions_T[characters.owners_N[glyphs_G]] + 90
    up_G2 = np.stack([np.cos(np.radians(upwards_G)), np.sin(np.radians(upwards_G))], axis=1)
    centres_GE = centres(characters.cells_NE[glyphs_G])
    heights_G1 = projected(centres_GE - characters.read_origins(glyphs_G), upwards_G)[0, :, None]
    middles_G2 = centres_GE[:, :2] + up_G2 * (0.3 * sizes_G1 - heights_G1)
    reaches_G2 = sizes_G1 * (0.35 - 0.13 * np.abs(up_G2))
    return np.hstack([middles_G2 - reaches_G2, middles_G2 + reaches_G2])
