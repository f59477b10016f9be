"""Finds the characters that glyphs stand for, and the fonts that do not tell.

A font without a table of characters yields the numbers of its glyphs. Most of them look like letters, so a font is
judged as a whole, and not each glyph by itself.
"""

# The tables hold full-width signs on purpose.
# ruff: noqa: RUF001

import re
import string
import unicodedata

import numpy as np

from peers.documents.notation import is_symbol_font, symbol_character
from peers.documents.pdf.bulk import Integers, Mask
from peers.documents.pdf.characters import Characters, Font, decode
from peers.documents.pdf.objects import PageObjects
from peers.documents.pdf.scripts import has_shaped_script

UNKNOWN = "\ufffd"
"""Stands for a glyph whose character the file does not give."""
_MAX_UNKNOWN_SHARE = 0.3
_MAX_CONTROL_SHARE = 0.08
"""Glyph 3 is the space in most fonts. Read as a control code, it is about every seventh character."""
_MAX_PUNCTUATION_SHARE = 0.35
_MIN_JUDGED_GLYPHS = 12
_FIRST_CODES = '!"#$%&'
"""A subset font may number its glyphs from 33 in the order of their first use, so that these are all frequent."""

_KASHIDA = 0x640
_KASHIDA_HEIGHT_EM = (0.02, 0.16)
_LOW_SIGNS = [*map(ord, ".,_-\xad")]
_ARABIC = re.compile("[\u0620-\u06ff\ufb50-\ufdff\ufe70-\ufefc]")
_LEGACY_FONTS = re.compile(
    r"kruti ?dev|devlys|chanakya|shusha|preeti|kantipur|sutonny|bamini|anmollipi|ml-tt|dv-tt|fm ?abhaya|limon",
    re.IGNORECASE,
)
"""Widely used fonts from before Unicode, which show the letters of Indic scripts for the codes of Latin ones."""
_CONTROL = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]")
_NO_CHARACTER = re.compile(
    "[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f\ue000-\uf8ff\ufdd0-\ufdef\ufffd-\uffff\U000f0000-\U0010ffff]"
)
_PRESENTATION_FORM = re.compile("[\u2f00-\u2fd5\ufb00-\ufdef\ufdf0-\ufdf9\ufe70-\ufefc]")
"""Ligatures, contextual forms, and the radicals that fonts share with the ideographs of the same shape."""
_VERTICAL_FORMS = dict(
    zip(
        "︐︑︒︓︔︕︖︙︰︱︵︶︷︸︹︺︻︼︽︾︿﹀﹁﹂﹃﹄",
        "，、。：；！？…‥—（）｛｝〔〕【】《》〈〉「」『』",
        strict=True,
    )
)
_REPLACEMENTS = str.maketrans(
    {
        **_VERTICAL_FORMS,
        **dict.fromkeys("\t\n\r\xa0", " "),
        # The order is derived from positions, so directional controls would only contradict it.
        **dict.fromkeys("\u061c\u200b\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069\ufeff", ""),
    }
)
_VARIANT = re.compile("[\uf700-\uf77a]")
_ADOBE_VARIANTS = {0xF700 + ord(character): character for character in string.digits + string.ascii_lowercase}
"""Adobe's glyph list gives these private codes to old-style digits and small capitals."""
_THAI_VARIANTS = dict(
    enumerate(
        "\u0e10\u0e34\u0e35\u0e36\u0e37\u0e48\u0e49\u0e4a\u0e4b\u0e4c\u0e48\u0e49\u0e4a\u0e4b\u0e4c\u0e0d"
        "\u0e31\u0e4d\u0e47\u0e48\u0e49\u0e4a\u0e4b\u0e4c\u0e38\u0e39\u0e3a",
        0xF700,
    )
)
"""Thai fonts for Windows give these private codes to the shifted forms of marks."""
_THAI_CONSONANT = re.compile("[\u0e01-\u0e2e]")


def plain_characters(text: str) -> str:
    """Return text without presentation forms, and with `UNKNOWN` for each code that is no character."""
    if text.isascii() and text.isprintable():
        return text
    text = _PRESENTATION_FORM.sub(_decompose, text.translate(_REPLACEMENTS))
    return _NO_CHARACTER.sub(UNKNOWN, text)


def _decompose(form: re.Match[str]) -> str:
    # The isolated form of an Arabic vowel mark decomposes to a space and the mark.
    return unicodedata.normalize("NFKC", form[0]).lstrip(" ")


def identify_characters(characters: Characters, objects: PageObjects) -> Mask:
    """Correct the code of each character, and return which are in a font whose text has a meaning."""
    codes_N = characters.codes_N
    raw_codes_N = codes_N.copy()
    codes_N[characters.is_unmapped_N] = ord(UNKNOWN)
    fonts_N = characters.fonts_T[characters.owners_N]
    # A glyph with ActualText needs no character of its own.
    is_judged_N = ~objects.has_actual_text_T[characters.owners_N]
    is_readable_N = np.ones(len(codes_N), np.bool_)
    for number, font in enumerate(characters.fonts):
        members = np.flatnonzero(fonts_N == number)
        if is_symbol_font(font.name):
            symbols = zip(raw_codes_N[members].tolist(), characters.is_unmapped_N[members].tolist(), strict=True)
            codes_N[members] = [ord(_symbol(font, *symbol)) for symbol in symbols]
            continue
        text = decode(codes_N[members])
        if not text.isascii() and _VARIANT.search(text):
            variants = _THAI_VARIANTS if _THAI_CONSONANT.search(text) else _ADOBE_VARIANTS
            codes_N[members] = [*map(ord, text.translate(variants))]
        if not text.isascii() and _ARABIC.search(text):
            _identify_kashidas(characters, members)
        judged = members[is_judged_N[members]]
        text = decode(codes_N[judged]).replace(" ", "")
        predates_unicode = _LEGACY_FONTS.search(font.name) and not has_shaped_script(text)
        if predates_unicode or _is_meaningless(text):
            is_readable_N[judged] = False
    # Scraps between unreadable text are worth nothing either.
    return is_readable_N & (4 * is_readable_N.sum() >= len(codes_N))


def _identify_kashidas(characters: Characters, members: Integers) -> None:
    """Recognise the stroke on the baseline that stretches Arabic words, for which LibreOffice gives no character."""
    inks = characters.read_inks(members) - characters.read_origins(members)
    _, bottom, _, top = inks.T / characters.sizes_T[characters.owners_N[members]]
    codes = characters.codes_N[members]
    lowest, highest = _KASHIDA_HEIGHT_EM
    # PDFium may take the stroke for the Latin character that happens to have its code, such as a space or "&".
    is_misread = (codes < 0x100) & ~np.isin(codes, _LOW_SIGNS) & (top - bottom > lowest)
    is_low = (-highest / 3 < bottom) & (top < highest)
    characters.codes_N[members[is_low & (is_misread | (codes == ord(UNKNOWN)))]] = _KASHIDA


def _symbol(font: Font, code: int, is_unmapped: bool) -> str:
    """Return what a glyph of a font such as Symbol or Wingdings shows."""
    # These fonts have no Latin letters, so such a letter is a mere code. Other characters are already translated.
    is_code = is_unmapped or 0xF000 <= code <= 0xF0FF or chr(code) in string.ascii_letters
    return (symbol_character(font.name, code) or UNKNOWN) if is_code else chr(code)


def _is_meaningless(text: str) -> bool:
    """Return whether all that a page shows in one font is made of glyph numbers."""
    if len(text) < _MIN_JUDGED_GLYPHS:
        return False  # Such as the bullets of a list. Each unknown character is still left out and counted.
    if UNKNOWN in text or not text.isprintable():
        has_many_controls = len(_CONTROL.findall(text)) > _MAX_CONTROL_SHARE * len(text)
        if has_many_controls or len(_NO_CHARACTER.findall(text)) > _MAX_UNKNOWN_SHARE * len(text):
            return True
    if not all(code in text for code in _FIRST_CODES) or not ("'" in text or "\u2019" in text):
        return False
    return sum(map(text.count, string.punctuation)) > _MAX_PUNCTUATION_SHARE * len(text)
