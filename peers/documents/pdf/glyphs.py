"""Reads the glyphs of a page from PDFium, in the order of painting and with their positions.

PDFium also forms lines and reorders right-to-left text, but it mixes up Arabic words and splits Indic ones. So only
its characters and their boxes are used, and what it has reordered is put back.
"""

import ctypes
import math
import unicodedata
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c

from peers.documents.limits import RefusedError
from peers.documents.pdf.geometry import Box
from peers.documents.pdf.objects import Handle, PageObject, PageObjects
from peers.documents.pdf.scripts import has_right_to_left, is_mark

MAX_PAGE_CHARACTERS = 250_000
UNKNOWN = "\ufffd"
"""Stands for a glyph whose character the file does not give."""
_LINE_END_HYPHEN = 2
"""PDFium reports a hyphen at the end of a line by this code."""
_BLANKS = frozenset(("", *" \xad\u200c\u200d\u202f\u2060\u3000", *map(chr, range(0x2000, 0x200B))))
_COPY_DISTANCE = 6
_MAX_FONT_NAME_BYTES = 256
_ARABIC_LIGATURES = frozenset(
    unicodedata.normalize("NFKC", chr(code)) for code in (*range(0xFC00, 0xFDFC), *range(0xFEF5, 0xFEFD))
)


@dataclass(eq=False, slots=True)
class Font:
    name: str
    is_embedded: bool


class Style(NamedTuple):
    """What the glyphs of one text object have in common."""

    font: Font
    size: float
    """The height of the em square on the page, in points."""
    em_width: float
    angle: int
    """The direction of the baseline, in degrees counterclockwise."""
    is_mirrored: bool


@dataclass(eq=False, slots=True)
class Glyph:
    text: str
    """One character, or several for a ligature."""
    owner: PageObject
    style: Style
    x: float
    y: float
    ink: Box
    cell: Box
    """Covers the ink and the glyph's whole advance."""
    follows_gap: bool = False
    """Whether PDFium takes the distance from the previous glyph for a space."""
    raw_code: int = 0
    """The code in the content stream, if the font has no character for it."""
    is_visible: bool = True

    @property
    def is_blank(self) -> bool:
        """Whether it is a space or a formatting character, which leaves no ink."""
        return self.text in _BLANKS


def read_glyphs(page: pdfium.PdfPage, objects: PageObjects, unicode_fonts: set[str]) -> list[Glyph]:
    """Return the glyphs of a page. In the fonts named by `unicode_fonts`, each code is its own character."""
    for owner in objects.texts.values():
        _widen_if_font_is_missing(owner)
    text_page = page.get_textpage()
    try:
        glyphs_by_owner = _read_characters(text_page.raw, objects, unicode_fonts)
    finally:
        text_page.close()

    glyphs: list[Glyph] = []
    recent_owners: deque[PageObject] = deque(maxlen=_COPY_DISTANCE)
    for owner in objects.texts.values():
        owned = glyphs_by_owner.get(owner)
        if owned is not None:
            glyphs += _in_painted_order(owned)
            recent_owners.append(owner)
        elif glyphs:
            # PDFium omits the objects that have no ink, and those that repeat a recent one.
            bounds = owner.bounds()
            if bounds.area > 0:
                _note_copy(owner, bounds, recent_owners)
            else:
                glyphs += _lone_space(owner, glyphs[-1].style)
    return glyphs


def _widen_if_font_is_missing(owner: PageObject) -> None:
    """Keep PDFium from omitting a glyph that has no ink only because this machine has no font for it."""
    if pdfium_c.FPDFFont_GetIsEmbedded(pdfium_c.FPDFTextObj_GetFont(owner.handle)) or owner.bounds().width > 0:
        return
    # The bounds of outlined text include the stroke. A transformation makes PDFium compute them again.
    mode = pdfium_c.FPDFTextObj_GetTextRenderMode(owner.handle)
    pdfium_c.FPDFTextObj_SetTextRenderMode(owner.handle, pdfium_c.FPDF_TEXTRENDERMODE_STROKE)
    pdfium_c.FPDFPageObj_SetStrokeWidth(owner.handle, 0.1)
    pdfium_c.FPDFPageObj_Transform(owner.handle, 1, 0, 0, 1, 0, 0)
    pdfium_c.FPDFTextObj_SetTextRenderMode(owner.handle, mode)


def _read_characters(text_page: Handle, objects: PageObjects, unicode_fonts: set[str]) -> dict[PageObject, list[Glyph]]:
    count = pdfium_c.FPDFText_CountChars(text_page)
    if count > MAX_PAGE_CHARACTERS:
        cause = f"one of its pages has more than {MAX_PAGE_CHARACTERS:,} characters"
        raise RefusedError(f"{cause}: if you trust it, save its text as .txt")

    glyphs_by_owner: dict[PageObject, list[Glyph]] = {}
    styles = _StyleReader(text_page)
    x, y, left, right, bottom, top = (ctypes.c_double() for _ in range(6))
    cell = pdfium_c.FS_RECTF()
    follows_gap = False
    for index in range(count):
        code = pdfium_c.FPDFText_GetUnicode(text_page, index)
        if code <= ord(" ") and pdfium_c.FPDFText_IsGenerated(text_page, index):
            follows_gap = code == ord(" ")
            continue
        owner = objects.texts.get(bytes(pdfium_c.FPDFText_GetTextObject(text_page, index)))
        if owner is None:
            continue
        pdfium_c.FPDFText_GetCharOrigin(text_page, index, x, y)
        pdfium_c.FPDFText_GetCharBox(text_page, index, left, right, bottom, top)
        pdfium_c.FPDFText_GetLooseCharBox(text_page, index, cell)
        ink = Box(left.value, bottom.value, right.value, top.value)
        if not math.isfinite(sum(ink) + x.value + y.value + cell.left + cell.bottom + cell.right + cell.top):
            continue

        is_unmapped = pdfium_c.FPDFText_HasUnicodeMapError(text_page, index)
        if is_unmapped and styles.read(index, owner).font.name in unicode_fonts:
            is_unmapped = False
        if code == _LINE_END_HYPHEN and pdfium_c.FPDFText_IsHyphen(text_page, index):
            character = "-"
        elif is_unmapped or not 0 < code <= 0x10FFFF:
            character = UNKNOWN
        else:
            character = chr(code)

        owned = glyphs_by_owner.setdefault(owner, [])
        if owned and owned[-1].ink == ink and owned[-1].x == x.value and not is_unmapped:
            owned[-1].text += character
        else:
            style = owned[-1].style if owned else styles.read(index, owner)
            cell_box = Box(cell.left, cell.bottom, cell.right, cell.top)
            raw_code = code if is_unmapped else 0
            owned.append(Glyph(character, owner, style, x.value, y.value, ink, cell_box, follows_gap, raw_code))
        follows_gap = False
    return glyphs_by_owner


class _StyleReader:
    def __init__(self, text_page: Handle) -> None:
        self._text_page = text_page
        self._matrix = pdfium_c.FS_MATRIX()
        self._fonts: dict[bytes, Font] = {}
        self._styles: dict[tuple[bytes, float, float, float, float, float], Style] = {}

    def read(self, index: int, owner: PageObject) -> Style:
        """Return the style of the character at this index."""
        matrix = self._matrix
        pdfium_c.FPDFText_GetMatrix(self._text_page, index, matrix)
        font_size = pdfium_c.FPDFText_GetFontSize(self._text_page, index)
        font = pdfium_c.FPDFTextObj_GetFont(owner.handle)
        key = (bytes(font), font_size, matrix.a, matrix.b, matrix.c, matrix.d)
        if key not in self._styles:
            axes = (font_size * value for value in (matrix.a, matrix.b, matrix.c, matrix.d))
            self._styles[key] = _make_style(self._font(font), *axes)
        return self._styles[key]

    def _font(self, handle: Handle) -> Font:
        if bytes(handle) not in self._fonts:
            name = ctypes.create_string_buffer(_MAX_FONT_NAME_BYTES)
            pdfium_c.FPDFFont_GetBaseFontName(handle, name, _MAX_FONT_NAME_BYTES)
            is_embedded = pdfium_c.FPDFFont_GetIsEmbedded(handle) == 1
            self._fonts[bytes(handle)] = Font(name.value.decode("latin-1"), is_embedded)
        return self._fonts[bytes(handle)]


def _make_style(font: Font, a: float, b: float, c: float, d: float) -> Style:
    """Return the style for an em square whose sides on the page are the vectors (a, b) and (c, d)."""
    em_width = math.hypot(a, b)
    signed_area = a * d - b * c
    if not em_width or not math.isfinite(signed_area):
        return Style(font, 0.0, 0.0, 0, is_mirrored=False)
    # OCR programs mirror right-to-left words, so that their letters advance to the left.
    is_mirrored = signed_area < 0 and a < 0
    if is_mirrored:
        a, b = -a, -b
    angle = round(math.degrees(math.atan2(b, a))) % 360
    return Style(font, abs(signed_area) / em_width, em_width, angle, is_mirrored)


def _in_painted_order(glyphs: list[Glyph]) -> list[Glyph]:
    """Undo what PDFium did to the right-to-left glyphs of one text object."""
    for glyph in glyphs:
        if len(glyph.text) > 1 or "\ud800" <= glyph.text <= "\udfff":
            glyph.text = _ligature_text(glyph.text)
    if len(glyphs) > 1 and has_right_to_left("".join(glyph.text for glyph in glyphs)):
        angle = math.radians(glyphs[0].style.angle)
        glyphs.sort(key=lambda glyph: glyph.x * math.cos(angle) + glyph.y * math.sin(angle))
    return glyphs


def _ligature_text(text: str) -> str:
    """Return the characters of one glyph in logical order."""
    text = text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")
    if not has_right_to_left(text):
        return text
    # PDFium reverses the letters that a font's table lists, but not those that it takes from a presentation form.
    letters = "".join(character for character in text if not is_mark(character))
    marks = "".join(filter(is_mark, text))
    is_in_order = letters in _ARABIC_LIGATURES and letters[::-1] not in _ARABIC_LIGATURES
    return (letters if is_in_order else letters[::-1]) + marks


def _note_copy(copy: PageObject, bounds: Box, recent_owners: Iterable[PageObject]) -> None:
    for original in recent_owners:
        original_bounds = original.bounds()
        is_same_place = original_bounds.shared_area(bounds) > 0.5 * max(original_bounds.area, bounds.area)
        if is_same_place and len(original.copies) < _COPY_DISTANCE:
            original.copies += (copy,)
            return


def _lone_space(owner: PageObject, style: Style) -> list[Glyph]:
    """Return the space that a text object without ink stands for."""
    matrix = owner.matrix()
    if not math.isfinite(matrix.e + matrix.f):
        return []
    point = Box(matrix.e, matrix.f, matrix.e, matrix.f)
    return [Glyph(" ", owner, style, matrix.e, matrix.f, point, point)]
