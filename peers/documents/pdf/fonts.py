"""Finds the characters that glyphs stand for, and the fonts that do not tell.

A font without a table of characters yields the numbers of its glyphs. Most of them look like letters, so a font is
judged as a whole, and not each glyph by itself.
"""

# The tables hold full-width signs on purpose.
# ruff: noqa: RUF001

import re
import statistics
import string
import unicodedata
from collections import defaultdict

from peers.documents.notation import is_symbol_font, symbol_character
from peers.documents.pdf.glyphs import UNKNOWN, Font, Glyph
from peers.documents.pdf.letter_shapes import confirms_letters, contradicts_letters
from peers.documents.pdf.scripts import has_shaped_script

_MAX_UNKNOWN_SHARE = 0.3
_MAX_CONTROL_SHARE = 0.08
"""Glyph 3 is the space in most fonts. Read as a control code, it is about every seventh character."""
_MAX_PUNCTUATION_SHARE = 0.35
_MIN_JUDGED_GLYPHS = 12
_FIRST_CODES = frozenset("!\"#$%&'")
"""A subset font may number its glyphs from 33 in the order of their first use, so that these are all frequent."""
_PLAUSIBLE_INK_EM = (0.1, 2.5)
_TYPICAL_INK_EM = 0.6

_MIN_KASHIDA_HEIGHT = 0.02
_MAX_KASHIDA_HEIGHT = 0.16
_NEVER_LOW_STROKES = frozenset(map(chr, range(0x20, 0x100))) - frozenset(".,_-\xad")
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
_ADOBE_VARIANTS = {chr(0xF700 + ord(character)): character for character in string.digits + string.ascii_lowercase}
"""Adobe's glyph list gives these private codes to old-style digits and small capitals."""
_THAI_VARIANTS = dict(
    zip(
        map(chr, range(0xF700, 0xF71B)),
        "\u0e10\u0e34\u0e35\u0e36\u0e37\u0e48\u0e49\u0e4a\u0e4b\u0e4c\u0e48\u0e49\u0e4a\u0e4b\u0e4c\u0e0d"
        "\u0e31\u0e4d\u0e47\u0e48\u0e49\u0e4a\u0e4b\u0e4c\u0e38\u0e39\u0e3a",
        strict=True,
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


def identify_characters(glyphs: list[Glyph]) -> set[Font]:
    """Correct the text and size of each glyph, and return the fonts whose text is meaningless."""
    glyphs_by_font: dict[Font, list[Glyph]] = defaultdict(list)
    for glyph in glyphs:
        glyphs_by_font[glyph.style.font].append(glyph)

    unreadable: set[Font] = set()
    for font, members in glyphs_by_font.items():
        if is_symbol_font(font.name):
            for glyph in members:
                glyph.text = _symbol_text(font, glyph)
        else:
            _use_codes_as_characters(members)
            _replace_private_variants(members)
            _identify_kashidas(members)
            # A glyph with ActualText needs no character of its own.
            judged = [glyph for glyph in members if glyph.owner.marks.actual_text is None]
            text = "".join(glyph.text for glyph in judged)
            predates_unicode = _LEGACY_FONTS.search(font.name) and not has_shaped_script(text)
            if predates_unicode or _is_meaningless(text) or contradicts_letters(judged):
                unreadable.add(font)
        for glyph in members:
            glyph.text = plain_characters(glyph.text)
        _correct_size(members)
    return unreadable


def _use_codes_as_characters(glyphs: list[Glyph]) -> None:
    """Read a font without a table as Unicode if its glyphs have the shapes of those letters, as in old TeX files."""
    unmapped = [glyph for glyph in glyphs if glyph.raw_code]
    if unmapped and confirms_letters({chr(glyph.raw_code): glyph for glyph in unmapped if glyph.raw_code < 0x7F}):
        for glyph in unmapped:
            if 0x20 <= glyph.raw_code < 0x7F or 0xC0 <= glyph.raw_code < 0xD800:
                glyph.text = chr(glyph.raw_code)


def _identify_kashidas(glyphs: list[Glyph]) -> None:
    """Recognise the stroke on the baseline that stretches Arabic words, for which LibreOffice gives no character."""
    # PDFium may take the stroke for the Latin character that happens to have its code, such as a space or "&".
    unknown = [
        glyph
        for glyph in glyphs
        if glyph.text == UNKNOWN
        or (glyph.text in _NEVER_LOW_STROKES and glyph.ink.height > _MIN_KASHIDA_HEIGHT * glyph.style.size)
    ]
    if unknown and any(_ARABIC.match(glyph.text) for glyph in glyphs):
        for glyph in unknown:
            reach = _MAX_KASHIDA_HEIGHT * glyph.style.size
            if glyph.y - reach / 3 < glyph.ink.bottom and glyph.ink.top < glyph.y + reach:
                glyph.text = "\u0640"


def _symbol_text(font: Font, glyph: Glyph) -> str:
    """Return what a glyph of a font such as Symbol or Wingdings shows."""
    if len(glyph.text) != 1:
        return glyph.text
    code = glyph.raw_code or ord(glyph.text)
    # These fonts have no Latin letters, so such a letter is a mere code. Other characters are already translated.
    is_code = glyph.raw_code or 0xF000 <= code <= 0xF0FF or glyph.text in string.ascii_letters
    if not is_code:
        return glyph.text
    return symbol_character(font.name, code) or UNKNOWN


def _replace_private_variants(glyphs: list[Glyph]) -> None:
    is_thai = _THAI_CONSONANT.search("".join(glyph.text for glyph in glyphs))
    variants = _THAI_VARIANTS if is_thai else _ADOBE_VARIANTS
    for glyph in glyphs:
        glyph.text = variants.get(glyph.text, glyph.text)


def _is_meaningless(text: str) -> bool:
    """Return whether all that a page shows in one font is made of glyph numbers."""
    text = text.replace(" ", "")
    if len(text) < _MIN_JUDGED_GLYPHS:
        return False  # Such as the bullets of a list. Each unknown character is still left out and counted.
    if len(_NO_CHARACTER.findall(text)) > _MAX_UNKNOWN_SHARE * len(text):
        return True
    if len(_CONTROL.findall(text)) > _MAX_CONTROL_SHARE * len(text):
        return True
    punctuation = sum(character in string.punctuation for character in text)
    return _FIRST_CODES.issubset(text.replace("\u2019", "'")) and punctuation > _MAX_PUNCTUATION_SHARE * len(text)


def _correct_size(glyphs: list[Glyph]) -> None:
    """Derive the size from the ink if it contradicts the nominal size, since a Type 3 font may use any scale."""
    extents = [
        max(glyph.ink.height / glyph.style.size, glyph.ink.width / glyph.style.em_width)
        for glyph in glyphs
        if glyph.style.size and glyph.style.angle == 0 and (glyph.text.isalnum() or glyph.text == UNKNOWN)
    ]
    extent = statistics.median(extents) if extents else 0.0
    lowest, highest = _PLAUSIBLE_INK_EM
    if not extent or lowest <= extent <= highest:
        return
    factor = extent / _TYPICAL_INK_EM
    for glyph in glyphs:
        glyph.style = glyph.style._replace(size=glyph.style.size * factor, em_width=glyph.style.em_width * factor)
