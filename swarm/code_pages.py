"""Guesses the old code page of a text, for messages that suggest one. No text is decoded by the guess.

charset-normalizer finds and rates the possible readings. It confuses the Latin code pages, in which few letters differ.
So a reading whose letters all belong to one language goes first.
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
_OF_ANY_LANGUAGE = "[\0-\x7f«»„“”‘’–—…€§°©®•¿¡№²½\u00a0]|£[0-9]"
_LAST_LATIN = "\u024f"
_SAMPLE_BYTES = 4096


def likely_encoding(data: bytes) -> str:
    """The code page that this part of a text is probably in, by Python's name; empty without a guess."""
    telling = b" ".join(re.findall(rb"(?:.{0,40}[\x80-\xff])+.{0,40}", data))
    if not telling or b"\0" in data:
        return ""
    samples = dict.fromkeys((telling[:_SAMPLE_BYTES], telling[: _SAMPLE_BYTES - 1]))  # a cut may halve a character
    readings = [
        reading
        for sample in samples
        for reading in from_bytes(sample, threshold=1.0, cp_isolation=list(CODE_PAGES), preemptive_behaviour=False)
    ]
    return _name(min(readings, key=_doubt)) if readings else ""


def _name(reading: CharsetMatch) -> str:
    return min(reading.could_be_from_charset, key=CODE_PAGES.index)


def _doubt(reading: CharsetMatch) -> tuple[int, float, int]:
    """Odd letters count first, then the library's rating, then how common a Latin code page is."""
    text = str(reading)
    odd = sum(one.islower() and other.isupper() for one, other in pairwise(text) if not (one + other).isascii())
    if not reading.multi_byte_usage or not re.search("[\u3000-\ud7af]{3}", text):  # East Asian text has no alphabet
        odd += min(len(re.sub(f"(?i){letters}|{_OF_ANY_LANGUAGE}", "", text)) for letters in _ALPHABETS)
        odd += sum(min(pair) <= _LAST_LATIN < max(pair) for pair in pairwise(text) if "".join(pair).isalpha())
    is_latin = all(letter <= _LAST_LATIN for letter in text if letter.isalpha())
    return odd, round(reading.chaos, 1), CODE_PAGES.index(_name(reading)) if is_latin else len(CODE_PAGES)
