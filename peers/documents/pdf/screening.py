"""Finds the text objects that something could hide. Only these *suspects* are examined closely, by `visibility`.

Any other object is opaque, of a legible size, wholly on the page and inside its clipping, in no layer and under
nothing, and it stands out from its background. A doubt costs only time, so each test errs towards suspicion.

Shapes: T text objects, C clipping paths, E the four edges of a box, K colour channels.
"""

from collections import defaultdict

import numpy as np
import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c

from peers.documents.colours import MIN_FONT_SIZE_PT, is_placeholder_font
from peers.documents.pdf.annotations import Annotations
from peers.documents.pdf.bulk import Floats, Integers, Mask, call_each, read_each
from peers.documents.pdf.characters import Characters
from peers.documents.pdf.geometry import are_inside, cropped, find_overlaps
from peers.documents.pdf.objects import PageObjects
from peers.documents.pdf.rendering import CLEAR_DIFFERENCE, Renderer, colour_difference, sample
from peers.documents.pdf.structure import Structure

_EDGE_EM = (0.1, 0.22)
"""Neighbours, underlines and rules reach this far into the box of a text, along its line and across it."""
_MAX_EDGE_SHARE = 0.2
_MAX_EDGE_PT = 3
_MAX_CONDENSATION = 2.5
_MAX_OUTLINE_EM = 0.05
_COPY_OFFSET_EM = 0.5
_COVERING_SIZE_RATIO = 2
_BLOCKS = [*range(0x2580, 0x2594), 0x25A0, 0x25AC, 0x25AE, 0x25FC, 0x2B1B]
"""Filled rectangles, which some people type over a name."""
_PATTERN_GREY = 0xBF
"""PDFium reports this colour for a pattern of tiles, and white for a gradient."""
_RECTANGLE_POINTS = 5
_PROBES = np.array([(0.5, 0.1), (0.2, 0.3), (0.65, 0.5), (0.35, 0.7), (0.8, 0.9)])
"""Where the surroundings of a character are probed, as shares of its width and height."""


class Screening:
    """Finds the suspects of a page, which `is_suspect_T` then marks."""

    def __init__(
        self,
        page: pdfium.PdfPage,
        objects: PageObjects,
        characters: Characters,
        annotations: Annotations,
        structure: Structure,
    ) -> None:
        self._page, self._objects, self._characters = page, objects, characters
        self._inked = np.flatnonzero(~characters.is_blank_N)
        self._cores_TE = self._find_cores()
        self._is_spaces_T = np.bincount(characters.owners_N, minlength=len(self._cores_TE)) > 0
        self._is_spaces_T[characters.owners_N[self._inked]] = False
        colours_TK = read_each(pdfium_c.FPDFPageObj_GetFillColor, np.uint32, objects.text_addresses_T)
        self._colours_TK = colours_TK.astype(np.int16)
        page_box = np.array([page.get_bbox()], dtype=np.float64)

        is_translucent_T, self.is_clipped_T = _find_translucent_and_clipped(objects, self._cores_TE)
        self.is_clipped_T |= ~are_inside(self._cores_TE, page_box)
        is_placeholder_T = np.array([is_placeholder_font(font.name) for font in characters.fonts])[characters.fonts_T]
        sizes_T = np.minimum(characters.sizes_T, _MAX_CONDENSATION * characters.em_widths_T)
        self.is_legible_T = (sizes_T >= MIN_FONT_SIZE_PT) & ~is_placeholder_T
        modes_T = np.array(call_each(pdfium_c.FPDFTextObj_GetTextRenderMode, objects.text_addresses_T))
        is_clear_T = (modes_T == pdfium_c.FPDF_TEXTRENDERMODE_FILL) & (colours_TK[:, 3] == 0)
        self.is_painted_T = (modes_T % 4 != pdfium_c.FPDF_TEXTRENDERMODE_INVISIBLE) & ~is_clear_T
        self._is_unusual_T = self._find_unusual(modes_T)
        self.is_suspect_T = is_translucent_T | self.is_clipped_T | self._is_unusual_T | ~self.is_legible_T
        self.is_suspect_T |= [marks.is_optional for marks in objects.marks_T]

        is_in_form_T = objects.forms_N[objects.texts_T] > 0
        if is_in_form_T.any() and structure.may_have_layered_forms:
            self.is_suspect_T |= is_in_form_T
        # PDFium does not tell which objects a text clips.
        self.is_suspect_T |= modes_T.max() >= pdfium_c.FPDF_TEXTRENDERMODE_FILL_CLIP
        annotated = np.array([*annotations.drawn, *annotations.covers, *annotations.possible_covers])
        self.is_suspect_T[find_overlaps(self._cores_TE, annotated)[0]] = True
        self._screen_drawings()
        self._screen_overlaps()

    def _find_cores(self) -> Floats:
        """Return the box of each text object without its edges. Whatever hides a letter must reach into it."""
        characters = self._characters
        bounds_TE = self._objects.bounds_NE[self._objects.texts_T]
        sizes_T1 = characters.sizes_T[:, None]
        # If this machine lacks the font, the letters have no ink, although their reader sees them.
        bounds_TE[:, 2:] += (bounds_TE[:, 1:2] == bounds_TE[:, 3:]) * sizes_T1 / 2
        # The bounds include the spaces at either end.
        owners = characters.owners_N[self._inked]
        firsts = np.flatnonzero(np.diff(owners, prepend=-1))
        cells = characters.cells_NE.take(self._inked, axis=0)
        letters = np.hstack([np.minimum.reduceat(cells[:, :2], firsts), np.maximum.reduceat(cells[:, 2:], firsts)])
        bounds_TE[owners[firsts]] = cropped(letters, bounds_TE[owners[firsts]])
        edges_T2 = np.where(characters.directions_T[:, None] % 180 == 90, _EDGE_EM[::-1], _EDGE_EM) * sizes_T1
        edges_T2 = np.minimum(edges_T2, _MAX_EDGE_SHARE * (bounds_TE[:, 2:] - bounds_TE[:, :2])).clip(max=_MAX_EDGE_PT)
        return bounds_TE + np.hstack([edges_T2, -edges_T2])

    def _find_unusual(self, modes_T: Integers) -> Mask:
        """Return which texts are not simply letters that are filled with a colour."""
        characters = self._characters
        widths_T = read_each(pdfium_c.FPDFPageObj_GetStrokeWidth, np.float32, self._objects.text_addresses_T)[:, 0]
        # Word processors imitate a bold font with a thin outline.
        is_thin_T = widths_T < _MAX_OUTLINE_EM * characters.font_sizes_T
        is_bold_T = (modes_T == pdfium_c.FPDF_TEXTRENDERMODE_FILL_STROKE) & is_thin_T
        is_unusual_T = (modes_T != pdfium_c.FPDF_TEXTRENDERMODE_FILL) & ~is_bold_T
        is_unusual_T |= np.array([font.alike_letters > 0 for font in characters.fonts])[characters.fonts_T]
        return is_unusual_T | (self._colours_TK[:, :3] == _PATTERN_GREY).all(axis=1)

    def _screen_drawings(self) -> None:
        """Suspect the texts that a drawing is painted over, or that merge with the paper or a drawing under them.

        The bounds of a drawing tell little about what it paints, so those that meet a text are rendered without text.
        """
        objects, is_suspect_T = self._objects, self.is_suspect_T
        texts, drawings = find_overlaps(self._cores_TE, objects.bounds_NE[objects.drawings])
        drawings = objects.drawings[drawings]
        is_on_paper_T = np.bincount(texts, minlength=len(is_suspect_T)) == 0
        is_suspect_T |= is_on_paper_T & (self._colours_TK[:, :3].min(axis=1) > 255 - CLEAR_DIFFERENCE)

        is_over = (drawings > objects.texts_T[texts]) & ~(is_suspect_T | self._is_spaces_T)[texts]
        if is_over.any():
            owners, renderer, pixels = self._probe(texts[is_over])
            is_suspect_T[owners[sample(renderer.render_alone(drawings[is_over]), pixels)[..., 3].any(axis=1)]] = True
        is_open = ~(is_suspect_T | self._is_spaces_T)[texts]
        if is_open.any():
            owners, renderer, pixels = self._probe(texts[is_open])
            behind = sample(renderer.render(drawings[is_open]), pixels)
            contrast = colour_difference(behind, self._colours_TK[owners, None])
            is_suspect_T[owners[(contrast < CLEAR_DIFFERENCE).any(axis=1)]] = True

    def _probe(self, texts: Integers) -> tuple[Integers, Renderer, Integers]:
        """Return the owner of each character of some texts, a renderer for their area, and pixels within each."""
        owners_N = self._characters.owners_N
        glyphs = self._inked[np.bincount(texts, minlength=len(self._cores_TE))[owners_N[self._inked]] > 0]
        boxes = cropped(self._characters.cells_NE[glyphs], self._cores_TE[owners_N[glyphs]])
        renderer = Renderer(self._page, self._objects, self._cores_TE[texts], pixels_per_point=1)
        return owners_N[glyphs], renderer, renderer.locate(boxes, _PROBES)

    def _screen_overlaps(self) -> None:
        """Suspect the texts that another may blot out, which plain letters of about the same size and colour cannot."""
        characters, cores_TE, sizes_T = self._characters, self._cores_TE, self._characters.sizes_T
        texts, others = find_overlaps(cores_TE, cores_TE)
        is_pair = (texts != others) & ~self._is_spaces_T[texts] & ~self._is_spaces_T[others]
        texts, others = texts[is_pair], others[is_pair]
        self.is_free_T = np.bincount(texts, minlength=len(cores_TE)) == 0
        """Whether no other text is painted into it."""
        self.originals_T = np.arange(len(cores_TE))
        """The first object with the same text in the same place, as for a shadow, a halo or fake bold."""
        self.earlier_texts: dict[int, list[int]] = defaultdict(list)
        """The earlier texts that each text overlaps, in the order of painting."""
        if not len(texts):
            return
        positions_N = np.arange(len(characters.owners_N)) - characters.owners_N.searchsorted(characters.owners_N)
        checksums_T = np.bincount(characters.owners_N, characters.codes_N**2 * (positions_N + 1), len(cores_TE))
        # PDFium gives no characters for a text that repeats the one before it.
        is_same_text = (checksums_T[texts] == checksums_T[others]) | (checksums_T[texts] == 0)
        offsets = np.abs(characters.origins_TE[texts] - characters.origins_TE[others]).max(axis=1)
        is_copy = is_same_text & (offsets < _COPY_OFFSET_EM * sizes_T[texts])
        for text, other, copies in sorted(zip(texts.tolist(), others.tolist(), is_copy.tolist(), strict=True)):
            if other < text:
                self.earlier_texts[text].append(int(self.originals_T[other]))
                self.originals_T[text] = self.originals_T[other if copies else text]

        is_other_colour = colour_difference(self._colours_TK[texts], self._colours_TK[others]) >= CLEAR_DIFFERENCE
        self._is_unusual_T[characters.owners_N[np.isin(characters.codes_N, _BLOCKS)]] = True
        may_blot = self._is_unusual_T[others] | (sizes_T[others] >= _COVERING_SIZE_RATIO * sizes_T[texts])
        self.is_suspect_T[texts[np.where(is_other_colour, others > texts, may_blot)]] = True
        # An original and its copies are examined as one.
        for flags_T in (self.is_suspect_T, self.is_painted_T):
            flags_T |= np.bincount(self.originals_T, flags_T)[self.originals_T] > 0


def _find_translucent_and_clipped(objects: PageObjects, cores_TE: Floats) -> tuple[Mask, Mask]:
    """Judge each text object together with the forms around it."""
    forms_T: list[int] = objects.forms_N[objects.texts_T].tolist()
    nested = [(text, *outer) for text, form in enumerate(forms_T) for outer in objects.forms[form].nesting]
    own = [range(len(forms_T)), objects.text_addresses_T, forms_T]
    texts, addresses, forms = np.hstack([own, np.array(nested, np.int64).reshape(-1, 3).T])
    is_translucent_T, is_clipped_T = np.zeros((2, len(forms_T)), np.bool_)
    is_translucent_T[texts[np.flatnonzero(call_each(pdfium_c.FPDFPageObj_HasTransparency, addresses.tolist()))]] = True

    clips = np.array(call_each(pdfium_c.FPDFPageObj_GetClipPath, addresses.tolist()))
    counts = np.maximum(call_each(pdfium_c.FPDFClipPath_CountPaths, clips.tolist()), 0)
    rows_C = np.repeat(np.arange(len(counts)), counts)
    if len(rows_C):
        paths_C = np.arange(len(rows_C)) - rows_C.searchsorted(rows_C)
        rectangles_CE = _read_rectangles(objects, clips[rows_C].tolist(), paths_C.tolist(), forms[rows_C])
        is_clipped_T[texts[rows_C][~are_inside(cores_TE[texts[rows_C]], rectangles_CE)]] = True
    return is_translucent_T, is_clipped_T


def _read_rectangles(objects: PageObjects, clips_C: list[int], paths_C: list[int], forms_C: Integers) -> Floats:
    """Return the box of each clipping path, which is empty unless the path is a rectangle."""
    counts_C = np.array(call_each(pdfium_c.FPDFClipPath_CountPathSegments, clips_C, paths_C))
    corners: list[Floats] = []
    for point in range(_RECTANGLE_POINTS):
        points_C: list[int] = np.minimum(point, counts_C - 1).tolist()
        segments_C = call_each(pdfium_c.FPDFClipPath_GetPathSegment, clips_C, paths_C, points_C)
        points_C2 = read_each(pdfium_c.FPDFPathSegment_GetPoint, np.float32, segments_C)
        corners.append(objects.on_page(np.tile(points_C2, 2), forms_C)[:, :2])
    lowest_C2, highest_C2 = np.min(corners, axis=0), np.max(corners, axis=0)
    x, y = np.moveaxis(np.array(corners), -1, 0)
    areas_C = np.abs((x * np.roll(y, 1, axis=0) - y * np.roll(x, 1, axis=0)).sum(axis=0)) / 2
    is_rectangle_C = (counts_C <= _RECTANGLE_POINTS) & (areas_C >= 0.999 * (highest_C2 - lowest_C2).prod(axis=1))
    return np.hstack([lowest_C2, highest_C2]) * is_rectangle_C[:, None]
