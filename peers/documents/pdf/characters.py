"""Reads the characters of a page from PDFium into arrays, in the order of painting and with their positions.

PDFium also forms lines and reorders right-to-left text, but it mixes up Arabic words and splits Indic ones. So only
its characters and their boxes are used.

Shapes: N characters, T text objects, E the four edges of a box, A the six numbers of an affine transformation.
"""

import ctypes
from dataclasses import dataclass

import numpy as np
import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c

from peers.documents.limits import SAVE_AS_TEXT, RefusedError
from peers.documents.pdf.bulk import Floats, Integers, Mask, call_each, read_each, untyped
from peers.documents.pdf.objects import PageObjects

MAX_PAGE_CHARACTERS = 250_000
SPACE = ord(" ")
_LINE_END_HYPHEN = 2
"""PDFium reports a hyphen at the end of a line by this code."""
_NO_BREAK_SPACE = 0xA0
_IS_BLANK = np.zeros(0x3002, np.bool_)
_IS_BLANK[[SPACE, 0xAD, *range(0x2000, 0x2010), *range(0x202A, 0x2030), 0x2060, 0x3000]] = True
_MAX_FONT_NAME_BYTES = 256
_MAX_SKEW_DEGREES = 4
"""Each line of an OCR layer has its own slant."""


@dataclass(eq=False, slots=True)
class Font:
    name: str
    is_embedded: bool
    alike_letters: int = 0
    """If all its letters on the page have the same height, the number of different ones that are equally wide too."""


class Characters:
    """The characters of a page that has text objects. They can be used until the page is closed."""

    def __init__(self, page: pdfium.PdfPage, objects: PageObjects) -> None:
        self._read_styles(objects)
        self._widen_missing_glyphs(objects)
        self._text_page = page.get_textpage()
        self._handle = self._text_page.raw
        count = self._text_page.count_chars()
        if count > MAX_PAGE_CHARACTERS:
            raise RefusedError(f"one of its pages has more than {MAX_PAGE_CHARACTERS:,} characters: {SAVE_AS_TEXT}")

        codes = self._read_codes(count)
        blanks = np.flatnonzero(codes <= SPACE)
        is_generated = np.zeros(count, np.bool_)
        is_generated[blanks] = call_each(pdfium_c.FPDFText_IsGenerated, self._handle, blanks.tolist())
        follows_gap = np.roll(is_generated & (codes == SPACE), 1)
        addresses = np.fromiter(call_each(pdfium_c.FPDFText_GetTextObject, self._handle, range(count)), np.int64)
        indices = np.flatnonzero(~is_generated & (addresses != 0))
        index_list: list[int] = indices.tolist()
        addresses_T = objects.addresses_N[objects.texts_T]
        by_address_T = addresses_T.argsort()
        owners = by_address_T[addresses_T[by_address_T].searchsorted(addresses[indices])]
        cells = read_each(pdfium_c.FPDFText_GetLooseCharBox, np.float32, self._handle, index_list)[:, [0, 3, 2, 1]]
        is_unmapped = bytes(call_each(pdfium_c.FPDFText_HasUnicodeMapError, self._handle, index_list))

        # PDFium omits the objects that have no ink. Each of them stands for a space.
        left, bottom, right, top = objects.bounds_NE[objects.texts_T].T
        is_omitted_T = np.bincount(owners, minlength=len(left)) == 0
        spaces = np.flatnonzero(is_omitted_T & ((left == right) | (bottom == top)))
        owners = np.concatenate([owners, spaces])
        cells = np.concatenate([cells, self.origins_TE[spaces]])
        order = owners.argsort(kind="stable")
        order = order[np.isfinite(cells @ np.ones(4))[order]]

        self.owners_N = owners[order]
        self.cells_NE = cells.take(order, axis=0)
        """Each covers the ink and the whole advance of a glyph."""
        self._indices_N = np.append(indices, np.full(len(spaces), -1))[order]
        self.codes_N = np.append(codes, SPACE)[self._indices_N]
        self.follows_gap_N = np.append(follows_gap, False)[self._indices_N]
        """Whether PDFium takes the distance from the previous glyph for a space."""
        self.is_unmapped_N = np.frombuffer(is_unmapped + bytes(len(spaces)), np.bool_)[order]
        """Whether the font gives no character, so that the code is the one in the content stream."""
        self.is_unmapped_N |= (self.codes_N == 0) | (self.codes_N > 0x10FFFF)
        self.codes_N[self.codes_N > 0x10FFFF] = 0
        self.codes_N[(self.codes_N == _NO_BREAK_SPACE) & ~self.is_unmapped_N] = SPACE

    @property
    def is_blank_N(self) -> Mask:
        """Whether it is a space or a formatting character, which leaves no ink."""
        return _IS_BLANK.take(self.codes_N, mode="clip")

    def keep(self, is_kept_N: Mask) -> None:
        """Remove all other characters."""
        if not is_kept_N.all():
            for name in ("owners_N", "cells_NE", "_indices_N", "codes_N", "follows_gap_N", "is_unmapped_N"):
                setattr(self, name, getattr(self, name)[is_kept_N])

    def read_origins(self, selection: Integers) -> Floats:
        """Return the origin of each selected character, as a box without extent."""
        indices = self._indices_N[selection]
        origins = read_each(pdfium_c.FPDFText_GetCharOrigin, np.float64, self._handle, indices.tolist())
        return np.where(indices[:, None] < 0, self.cells_NE[selection], origins[:, [0, 1, 0, 1]])

    def read_inks(self, selection: Integers) -> Floats:
        """Return the box around the ink of each selected character."""
        indices: list[int] = self._indices_N[selection].tolist()
        return read_each(pdfium_c.FPDFText_GetCharBox, np.float64, self._handle, indices)[:, [0, 2, 1, 3]]

    def _read_codes(self, count: int) -> Integers:
        units = np.zeros(2 * count + 1, np.uint16)
        length = untyped(pdfium_c.FPDFText_GetText)(self._handle, 0, count, units.ctypes.data) - 1
        codes = units[:count].astype(np.int64)
        # The page's text lacks control codes, and has substitutes for some others, so those are read one by one.
        is_aligned = length == count and not (codes >> 11 == 0xD800 >> 11).any()
        doubtful = np.flatnonzero(codes >= 0xFFFD) if is_aligned else np.arange(count)
        codes[doubtful] = call_each(pdfium_c.FPDFText_GetUnicode, self._handle, doubtful.tolist())
        for index in np.flatnonzero(codes == _LINE_END_HYPHEN).tolist():
            if pdfium_c.FPDFText_IsHyphen(self._handle, index):
                codes[index] = ord("-")
        return codes

    def _read_styles(self, objects: PageObjects) -> None:
        addresses_T = objects.text_addresses_T
        own_TA = read_each(pdfium_c.FPDFPageObj_GetMatrix, np.float32, addresses_T)
        to_page_T32 = objects.to_page[objects.forms_N[objects.texts_T]].reshape(-1, 3, 2)
        matrices_T32 = own_TA.reshape(-1, 3, 2) @ to_page_T32[:, :2]
        self.origins_TE = np.tile(matrices_T32[:, 2] + to_page_T32[:, 2], 2)
        self.font_sizes_T = read_each(pdfium_c.FPDFTextObj_GetFontSize, np.float32, addresses_T)[:, 0]
        # The sides of the em square on the page are the vectors (a, b) and (c, d).
        a, b, c, d = matrices_T32[:, :2].reshape(-1, 4).T * self.font_sizes_T
        self.em_widths_T = np.hypot(a, b)
        signed_areas_T = a * d - b * c
        self.sizes_T = np.nan_to_num(np.abs(signed_areas_T) / self.em_widths_T, posinf=0)
        # OCR programs mirror right-to-left words, so that their letters advance to the left.
        self.is_mirrored_T = (signed_areas_T < 0) & (a < 0)
        angles_T = (np.degrees(np.arctan2(b, a)) + 180 * self.is_mirrored_T).round().astype(np.int64)
        right_angles_T = (angles_T + 45) // 90 * 90
        is_skewed_T = abs(angles_T - right_angles_T) <= _MAX_SKEW_DEGREES
        self.directions_T = np.where(is_skewed_T, right_angles_T, angles_T) % 360
        """In degrees counterclockwise from left-to-right."""

        fonts, self.fonts_T = np.unique(call_each(pdfium_c.FPDFTextObj_GetFont, addresses_T), return_inverse=True)
        self.fonts = [_read_font(address) for address in fonts.tolist()]

    def _widen_missing_glyphs(self, objects: PageObjects) -> None:
        """Keep PDFium from omitting a glyph that has no ink only because this machine has no font for it."""
        is_embedded_T = np.array([font.is_embedded for font in self.fonts])[self.fonts_T]
        bounds_TE = objects.bounds_NE[objects.texts_T]
        addresses = objects.addresses_N[objects.texts_T[~is_embedded_T & (bounds_TE[:, 0] == bounds_TE[:, 2])]].tolist()
        if not addresses:
            return
        # The bounds of outlined text include the stroke. A transformation makes PDFium compute them again.
        modes = call_each(pdfium_c.FPDFTextObj_GetTextRenderMode, addresses)
        call_each(pdfium_c.FPDFTextObj_SetTextRenderMode, addresses, pdfium_c.FPDF_TEXTRENDERMODE_STROKE)
        call_each(pdfium_c.FPDFPageObj_SetStrokeWidth, addresses, 0.1)
        call_each(pdfium_c.FPDFPageObj_Transform, addresses, 1, 0, 0, 1, 0, 0)
        call_each(pdfium_c.FPDFTextObj_SetTextRenderMode, addresses, modes)


def _read_font(address: int) -> Font:
    name = ctypes.create_string_buffer(_MAX_FONT_NAME_BYTES)
    untyped(pdfium_c.FPDFFont_GetBaseFontName)(address, name, _MAX_FONT_NAME_BYTES)
    return Font(name.value.decode("latin-1"), untyped(pdfium_c.FPDFFont_GetIsEmbedded)(address) == 1)


def decode(codes: Integers) -> str:
    """Return one character for each code, even for half of a surrogate pair."""
    return codes.astype("<u4").tobytes().decode("utf-32-le", "surrogatepass")
