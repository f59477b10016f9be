"""Guesses the legacy code page of a text, so that an error message can suggest it. The guess never decodes any data.

charset-normalizer finds and rates the possible decodings, but it confuses the Latin code pages, which differ in few
letters. We therefore prefer a decoding whose letters all belong to one language.
"""

# ruff: noqa: RUF001 - letters of many scripts look alike
import re
from itertools import pairwise

from charset_normalizer import CharsetMatch, from_bytes

CODE_PAGES = (  # of equally likely ones, the first is suggested
    *("cp1252", "cp1250", "cp1251", "cp1253", "cp1254", "cp1257", "cp1255", "cp1256", "cp874", "iso8859_2", "koi8_r"),
    *("cp866", "cp850", "cp852", "mac_roman", "gb18030", "cp932", "cp949", "big5", "euc_jp"),
)
_ALPHABETS = (  # each language's letters beyond ASCII
    *("[äöüß]", "[éàèêçûùâîôœëï]", "[óíáéñúü]", "[ãçéáêíóúâàô]|õe", "[àèùéòì]"),  # de fr es pt it
    *("[äåöé]", "[åøæé]", "[áðíóéúöþæý]", "[ėšžųįūčąę]", "[āīēšūņļžķčģ]", "[äõüöšž]"),  # sv da is lt lv et
    *("[łęążóśćńź]", "[íáěéřýčžšůúťóňď]", "[áíýúéčšžľťňôďäó]", "[čšžćđ]"),  # pl cs sk hr
    *("[éáöóőíüúű]", "[ăîâşţ]", "[ıüşçğöâ]"),  # hu ro tr
    *("[а-яё]", "[а-щьюяіїєґ]", "[ά-ώ]", "[א-ת]", "[،-ْ]", "[ก-๎]"),  # ru uk el he ar th
)
_LANGUAGE_NEUTRAL = "[\0-\x7f«»„“”‘’–—…€§°©®•¿¡№²½\u00a0]|£[0-9]"
"""Matches ASCII and the symbols that any language may use."""
_EAST_ASIAN_WORD = "[\u3000-\ud7af]{3}"
_LAST_LATIN = "\u024f"
_SAMPLE_BYTES = 4096


def likely_encoding(data: bytes) -> str:
    """Return Python's name for the code page that `data` is probably in, or an empty string if there is no guess."""
    # Only bytes beyond ASCII distinguish code pages, so sample those with a little context.
    evidence = b" ".join(re.findall(rb"(?:.{0,40}[\x80-\xff])+.{0,40}", data))
    if not evidence or b"\0" in data:
        return ""

    # Cutting the sample may split a two-byte character, so also try it one byte shorter.
    samples = dict.fromkeys((evidence[:_SAMPLE_BYTES], evidence[: _SAMPLE_BYTES - 1]))
    candidates: list[CharsetMatch] = []
    for sample in samples:
        candidates.extend(from_bytes(sample, threshold=1.0, cp_isolation=list(CODE_PAGES), preemptive_behaviour=False))
    if not candidates:
        return ""
    return _code_page_name(min(candidates, key=_implausibility))


def _code_page_name(candidate: CharsetMatch) -> str:
    """Return the most common of the code pages that give this decoding."""
    return min(candidate.could_be_from_charset, key=CODE_PAGES.index)


def _implausibility(candidate: CharsetMatch) -> tuple[int, float, int]:
    """Return a sort key: the number of odd letters, then the library's rating, then how rare a Latin code page is."""
    text = str(candidate)
    oddities = _count_capitals_inside_words(text)
    is_east_asian = candidate.multi_byte_usage and re.search(_EAST_ASIAN_WORD, text)
    if not is_east_asian:
        oddities += _count_foreign_letters(text)
        oddities += _count_script_changes(text)

    is_latin = all(letter <= _LAST_LATIN for letter in text if letter.isalpha())
    rarity = CODE_PAGES.index(_code_page_name(candidate)) if is_latin else len(CODE_PAGES)
    return oddities, round(candidate.chaos, 1), rarity


def _count_capitals_inside_words(text: str) -> int:
    """Count the capitals that follow a small letter, unless both are ASCII."""
    return sum(left.islower() and right.isupper() for left, right in pairwise(text) if not (left + right).isascii())


def _count_foreign_letters(text: str) -> int:
    """Count the characters that do not belong to the language whose alphabet fits best."""
    return min(len(re.sub(f"(?i){letters}|{_LANGUAGE_NEUTRAL}", "", text)) for letters in _ALPHABETS)


def _count_script_changes(text: str) -> int:
    """Count the places where a Latin letter touches a letter of another script."""
    return sum(min(pair) <= _LAST_LATIN < max(pair) for pair in pairwise(text) if "".join(pair).isalpha())
