"""Finds the characters that a font really shows. In the font Symbol, for example, the letter m is drawn as μ."""

import re
from collections import Counter
from functools import lru_cache

from peers.documents.docx import remarks
from peers.documents.notation import is_symbol_font, symbol_character
from peers.documents.remarks import Remark

_LEGACY_FONT = re.compile(
    r"kruti ?dev|devlys|(?:walkman-)?chanakya|shivaji ?\d|shusha|shree-|dv[bw]*-tt|ml-tt|preeti$|kantipur$|bamini$"
    r"|sutonny\w*mj|nudi(?: ?0\d| akshar)|fm ?abhaya|(?:anmol|gurbani)(?:lipi|akhar)$|limon|\.vn|vni-|wp ",
    re.IGNORECASE,
)
"""Fonts from before Unicode that are still in use. They draw other scripts in the place of Latin letters."""
_UNICODE_LETTER = re.compile("[\u0370-\u1fff\u3000-\ud7ff]")
_MYANMAR = re.compile("[\u1000-\u109f]")
_PRIVATE_SYMBOL = re.compile("[\uf000-\uf0ff]")
_HEX_CODE = re.compile(r"[0-9a-fA-F]{1,4}")
_SURROGATES = range(0xD800, 0xE000)
_WHITE_SPACE = " \t\r\n"


def shown_text(text: str, ascii_font: str, other_font: str, counts: Counter[Remark]) -> str:
    """Return the text of a run as its fonts show it. Word chooses between the two fonts for each character."""
    if _is_in_legacy_encoding(text, ascii_font):
        counts[remarks.LEGACY_FONT] += 1
        return " "
    if not (_is_symbol_font(ascii_font) or _is_symbol_font(other_font) or _PRIVATE_SYMBOL.search(text)):
        return text
    shown: list[str] = []
    for character in text:
        is_ascii_font = character.isascii() or (_PRIVATE_SYMBOL.match(character) and not _is_symbol_font(other_font))
        shown.append(_shown_character(character, ascii_font if is_ascii_font else other_font, counts))
    return "".join(shown)


def inserted_symbol(hex_code: str, font: str, counts: Counter[Remark]) -> str:
    """Return the character of Word's command "Insert Symbol"."""
    code = int(hex_code, 16) if _HEX_CODE.fullmatch(hex_code) else 0
    if code < ord(" ") or code in _SURROGATES:
        counts[remarks.UNKNOWN_SYMBOL] += 1
        return ""
    return shown_text(chr(code), font, font, counts)


def _shown_character(character: str, font: str, counts: Counter[Remark]) -> str:
    code = ord(character)
    is_font_specific = _PRIVATE_SYMBOL.match(character) or (code <= 0xFF and _is_symbol_font(font))
    if not is_font_specific or character in _WHITE_SPACE or character == "\xa0":
        return character
    symbol = symbol_character(font, code)
    if symbol is None:
        counts[remarks.UNKNOWN_SYMBOL] += 1
    return symbol or ""


def _is_in_legacy_encoding(text: str, font: str) -> bool:
    # Zawgyi uses the codes of Myanmar, but for other letters than Unicode does.
    if font.lower().startswith("zawgyi"):
        return _MYANMAR.search(text) is not None
    # The font's name often stays on text that was converted, or typed later.
    return _predates_unicode(font) and bool(text.strip()) and not _UNICODE_LETTER.search(text)


_is_symbol_font = lru_cache(maxsize=256)(is_symbol_font)


@lru_cache(maxsize=256)
def _predates_unicode(font: str) -> bool:
    return _LEGACY_FONT.match(font) is not None
