"""The properties of writing systems on which spaces and reading order depend."""

import re
import unicodedata
from functools import lru_cache

HAN = "\u2e80-\u2fdf\u3005-\u3007\u3400-\u4dbf\u4e00-\u9fff\uf900-\ufaff\U00020000-\U000323af"
KANA_AND_BOPOMOFO = "\u3041-\u30ff\u3105-\u312f\u31a0-\u31bf\u31f0-\u31ff"
HANGUL = "\uac00-\ud7a3"
_WIDE_SIGNS = "\u3000-\u303f\u3200-\u33ff\ufe10-\ufe1f\ufe30-\ufe4f\uff01-\uff9f"
_THAI_LAO_TIBETAN_MYANMAR_KHMER = "\u0e00-\u109f\u1780-\u17ff"

_CHINESE_OR_JAPANESE = re.compile(f"[{HAN}{KANA_AND_BOPOMOFO}{_WIDE_SIGNS}]")
_HANGUL = re.compile(f"[{HANGUL}]")
_UNSPACED = re.compile(f"[{HAN}{KANA_AND_BOPOMOFO}{_WIDE_SIGNS}{_THAI_LAO_TIBETAN_MYANMAR_KHMER}]")
_RIGHT_TO_LEFT = re.compile("[\u0590-\u08ff\ufb1d-\ufdff\ufe70-\ufefc\U00010800-\U00010fff\U0001e800-\U0001efff]")
_SHAPED = re.compile("[\u0590-\u109f\u1780-\u1cff\ua800-\uabff\ufb1d-\ufdff\ufe70-\ufefc]")


def is_chinese_or_japanese(character: str) -> bool:
    return _CHINESE_OR_JAPANESE.match(character) is not None


def is_hangul(character: str) -> bool:
    return _HANGUL.match(character) is not None


def is_unspaced(character: str) -> bool:
    """Return whether the character's script puts no spaces between words."""
    return _UNSPACED.match(character) is not None


def has_right_to_left(text: str) -> bool:
    return not text.isascii() and _RIGHT_TO_LEFT.search(text) is not None


def has_shaped_script(text: str) -> bool:
    """Return whether the text is in a script whose glyphs do not correspond to its characters one by one."""
    return _SHAPED.search(text) is not None


@lru_cache(maxsize=4096)
def is_mark(character: str) -> bool:
    """Return whether the character combines with the letter before it, as an accent or a vowel sign does."""
    return unicodedata.category(character).startswith("M")
