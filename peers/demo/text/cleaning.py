"""Cleans and filters the paragraphs of the demo's corpus.

These pure functions normalise text, detect untranslated paragraphs, and drop repeats and copies of held-out text. A
clean paragraph is one line of text in Unicode NFC, without surrounding space.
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

_HELD_OUT_THRESHOLD = 26
"""A text is held out if the first byte of its hash is below this, which is true for about a tenth of the 256 values."""

_COMMON_WORDS = {
    "en": "the of to and a this that for be with you are it not or if as by on from can will which when",
    "de": "der die das und ist nicht von mit den dem ein eine wird werden für auf zu sich oder sie im als",
    "fr": "le la les de des du et est pas un une pour dans que qui sur par avec ou ce sont vous en au aux il",
    "vi": "là và của các có không được cho này một những trong để với khi bạn nếu hoặc từ đã sẽ thì",
    "id": "yang dan di untuk dengan ini tidak dari pada atau anda adalah ke dapat akan dalam jika sebuah itu",
}
_COMMON_WORD_SETS = {language: frozenset(words.split()) for language, words in _COMMON_WORDS.items()}


def clean(text: str) -> str:
    """Return the text as a paragraph: in NFC, with single spaces, and without spaces inside Japanese text."""
    single_spaced = " ".join(unicodedata.normalize("NFC", text).split())
    return _SPACE_INSIDE_JAPANESE.sub("", single_spaced)


def is_in_language(language: str, paragraph: str) -> bool:
    """Return whether a paragraph is in `language`, rather than left in English as is common in translated manuals.

    Japanese and Korean are recognised by their script. For other languages, the paragraph must contain more of the
    language's common words than English ones. A language without a word list always passes.
    """
    script = _SCRIPT.get(language)
    if script is not None:
        letter_count = sum(1 for character in paragraph if character.isalpha())
        return letter_count > 0 and len(script.findall(paragraph)) >= _SCRIPT_SHARE * letter_count

    if language not in _COMMON_WORD_SETS or language == "en":
        return True
    words = _WORD.findall(paragraph.lower())
    native_count = sum(1 for word in words if word in _COMMON_WORD_SETS[language])
    english_count = sum(1 for word in words if word in _COMMON_WORD_SETS["en"])
    return native_count > english_count


def shared_run_chars(language: str) -> int:
    """Return how many consecutive characters two texts must share for one to count as a copy: about a sentence."""
    return 25 if language in _SCRIPT else 50


def select(raw: Iterable[str], *, min_chars: int) -> list[str]:
    """Return the cleaned paragraphs of at least `min_chars` characters, without repeats, in their original order.

    Text that contains the replacement character is left out, because it was not valid UTF-8.
    """
    unique = dict.fromkeys(clean(text) for text in raw if _NOT_UTF8 not in text)
    return [paragraph for paragraph in unique if len(paragraph) >= min_chars]


def without_copies(paragraphs: Sequence[str], held_out: Iterable[str], run_chars: int) -> list[str]:
    """Return the paragraphs that equal no held-out paragraph, and share no run of `run_chars` characters with one.

    All windows of `width` characters in the held-out text go into a set, in which every `stride`-th window of a
    paragraph is looked up. Since width + stride <= run_chars + 1, a shared run of `run_chars` characters always covers
    one of those windows. Shorter runs may be caught too.
    """
    stride = max(1, run_chars // 5)
    width = run_chars + 1 - stride
    held_out_windows: set[str] = set()
    for text in held_out:
        held_out_windows.add(text)
        held_out_windows.update(text[start : start + width] for start in range(len(text) - width + 1))

    def is_copy(text: str) -> bool:
        if text in held_out_windows:
            return True
        starts = range(0, len(text) - width + 1, stride)
        return any(text[start : start + width] in held_out_windows for start in starts)

    return [paragraph for paragraph in paragraphs if not is_copy(paragraph)]


def take_within_limit(paragraphs: Sequence[str], limit_bytes: int) -> list[str]:
    """Return as many leading paragraphs as fit into `limit_bytes`, in UTF-8 and with a newline after each."""
    end_offsets = list(accumulate(len(paragraph.encode()) + 1 for paragraph in paragraphs))
    count = bisect_right(end_offsets, limit_bytes)
    return list(paragraphs[:count])


def in_held_out_tenth(key: str) -> bool:
    """Return whether the text with this key is held out, for sources that have no separate held-out text."""
    return hashlib.sha256(key.encode()).digest()[0] < _HELD_OUT_THRESHOLD
