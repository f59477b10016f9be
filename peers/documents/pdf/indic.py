"""Restores the logical order of Indic and Thai text that is stored as it is painted.

Some vowel signs are painted before the consonants that they follow in speech and in Unicode. A careful program gives
the logical order as ActualText. Where it is missing, the vowel is moved behind its consonants.
"""

import re
import unicodedata

_EARLY_VOWELS = (
    "\u093f\u094e"  # Devanagari
    "\u09bf\u09c7\u09c8"  # Bengali
    "\u0a3f\u0abf\u0b47"  # Gurmukhi, Gujarati, Odia
    "\u0bc6\u0bc7\u0bc8"  # Tamil
    "\u0d46\u0d47\u0d48"  # Malayalam
    "\u0dd9\u0ddb"  # Sinhala
    "\u1031\u17c1\u17c2\u17c3"  # Myanmar, Khmer
)
_CONSONANT = (
    "[\u0915-\u0939\u0958-\u095f\u0995-\u09b9\u09dc-\u09df\u09f0\u09f1\u0a15-\u0a39\u0a59-\u0a5e\u0a95-\u0ab9"
    "\u0b15-\u0b39\u0b5c-\u0b5f\u0b95-\u0bb9\u0d15-\u0d3a\u0d9a-\u0dc6\u1000-\u1021\u1780-\u17a2]"
)
_NUKTA_OR_MEDIAL = "[\u093c\u09bc\u0a3c\u0abc\u0b3c\u103b-\u103e]"
_CONJOINER = "(?:[\u094d\u09cd\u0a4d\u0acd\u0b4d\u0d4d\u1039\u17d2]\u200d?|\u0dca\u200d)"
"""Tamil's virama is missing here, because it forms no conjuncts."""
_LETTER = f"{_CONSONANT}{_NUKTA_OR_MEDIAL}{{0,3}}"
_CONJUNCT = f"{_LETTER}(?:{_CONJOINER}{_LETTER}){{0,4}}"

_FLAG = "\ufdd0"
"""A noncharacter, which precedes each vowel whose place is in doubt until `compose_vowels` removes it."""
_FLAGGED_VOWEL = re.compile(f"{_FLAG}([{_EARLY_VOWELS}])({_CONJUNCT})")
_VOWEL_WITHOUT_CONSONANT = re.compile(f"(?<!{_CONSONANT})(?<!{_NUKTA_OR_MEDIAL}){_FLAG}")
_TWO_PART_VOWEL = re.compile(
    f"[{_EARLY_VOWELS}][\u09be\u09d7\u0b3e\u0b56\u0b57\u0bbe\u0bd7\u0d3e\u0d57\u0dca\u0dcf\u0ddf]"
)
_SPLIT_SARA_AM = re.compile("\u0e4d([\u0e48-\u0e4b]?)[\u0e32\u0e33]")
"""Thai fonts paint this vowel as a ring, which goes under the tone mark, and a letter."""


def flag_early_vowel(glyph_text: str) -> str:
    """Return the text of a glyph that has no ActualText, with a flag if it may be painted before its consonant."""
    return _FLAG + glyph_text if glyph_text and glyph_text[0] in _EARLY_VOWELS else glyph_text


def is_in_painted_order(text: str) -> bool:
    """Return whether a flagged vowel follows no consonant, which never happens in logical order."""
    return _FLAG in text and _VOWEL_WITHOUT_CONSONANT.search(text) is not None


def move_early_vowels(text: str) -> str:
    return _FLAGGED_VOWEL.sub(r"\2\1", text)


def compose_vowels(text: str) -> str:
    """Remove the flags, and join the vowels that are painted in two parts."""
    text = _TWO_PART_VOWEL.sub(lambda parts: unicodedata.normalize("NFC", parts[0]), text.replace(_FLAG, ""))
    return _SPLIT_SARA_AM.sub("\\1\u0e33", text)
