"""Pure functions on paragraphs: clean, judge the language, drop repeats and copies of held-out text.

A paragraph is one line of text in Unicode NFC without surrounding space. This module reads and writes no files.
"""

import hashlib
import re
import unicodedata
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate

_HAN_OR_KANA = "\u3000-\u30ff\u3400-\u9fff\uff00-\uffef"
_SPACE_INSIDE_JAPANESE = re.compile(rf"(?<=[{_HAN_OR_KANA}]) (?=[{_HAN_OR_KANA}])")
_NOT_UTF8 = "\ufffd"
_WORD = re.compile(r"[^\W\d_]+")

_SCRIPT = {"ja": re.compile("[\u3040-\u30ff]"), "ko": re.compile("[\uac00-\ud7a3]")}
_SCRIPT_SHARE = 0.25
"""Smallest share of a paragraph's letters that must be in the language's own script."""

_TENTH_OF_A_BYTE = 26

_COMMON_WORDS = {
    "en": "the of to and a this that for be with you are it not or if as by on from can will which when",
    "de": "der die das und ist nicht von mit den dem ein eine wird werden für auf zu sich oder sie im als",
    "fr": "le la les de des du et est pas un une pour dans que qui sur par avec ou ce sont vous en au aux il",
    "vi": "là và của các có không được cho này một những trong để với khi bạn nếu hoặc từ đã sẽ thì",
    "id": "yang dan di untuk dengan ini tidak dari pada atau anda adalah ke dapat akan dalam jika sebuah itu",
}
_COMMON = {language: frozenset(words.split()) for language, words in _COMMON_WORDS.items()}


def clean(text: str) -> str:
    """Text as a paragraph: NFC with single spaces, and without spaces inside Japanese text."""
    spaced = " ".join(unicodedata.normalize("NFC", text).split())
    return _SPACE_INSIDE_JAPANESE.sub("", spaced)


def is_in_language(language: str, paragraph: str) -> bool:
    """Whether a paragraph is in the language, and not left in English, as in many translated manuals.

    Japanese and Korean are recognised by their script, other languages by counting common words against English ones. A
    paragraph in a language without a word list always counts.
    """
    if script := _SCRIPT.get(language):
        letters = sum(map(str.isalpha, paragraph))
        return letters > 0 and len(script.findall(paragraph)) >= _SCRIPT_SHARE * letters
    if language not in _COMMON or language == "en":
        return True
    words = _WORD.findall(paragraph.lower())
    own = sum(word in _COMMON[language] for word in words)
    english = sum(word in _COMMON["en"] for word in words)
    return own > english


def shared_run_chars(language: str) -> int:
    """The length of a shared run of characters from which a text counts as copied: about a sentence."""
    return 25 if language in _SCRIPT else 50


def select(raw: Iterable[str], *, min_chars: int) -> list[str]:
    """Clean paragraphs of at least `min_chars` characters, without repeats, in their original order.

    Text that was not UTF-8 is left out: it holds the replacement character.
    """
    once = dict.fromkeys(clean(text) for text in raw if _NOT_UTF8 not in text)
    return [text for text in once if len(text) >= min_chars]


def without_copies(paragraphs: Sequence[str], held_out: Iterable[str], run_chars: int) -> list[str]:
    """Paragraphs that equal no held-out paragraph, and share no run of `run_chars` characters with one.

    Every window of `width` characters of the held-out text is compared with every `stride`-th window here. With width +
    stride <= run_chars + 1 a shared run of that length always covers a compared window. Shorter runs may be caught too.
    """
    stride = max(1, run_chars // 5)
    width = run_chars + 1 - stride
    windows: set[str] = set()
    for text in held_out:
        windows.add(text)
        windows.update(text[at : at + width] for at in range(len(text) - width + 1))

    def copied(text: str) -> bool:
        return text in windows or any(
            text[at : at + width] in windows for at in range(0, len(text) - width + 1, stride)
        )

    return [text for text in paragraphs if not copied(text)]


def take_within_limit(paragraphs: Sequence[str], limit_bytes: int) -> list[str]:
    """The first paragraphs whose lines fit into the limit together, in UTF-8 with their newlines."""
    ends = list(accumulate(len(text.encode()) + 1 for text in paragraphs))
    return list(paragraphs[: bisect_right(ends, limit_bytes)])


def in_held_out_tenth(key: str) -> bool:
    """Whether the text with this key is held out, where no separate text is: one in ten, by the key's hash."""
    return hashlib.sha256(key.encode()).digest()[0] < _TENTH_OF_A_BYTE
