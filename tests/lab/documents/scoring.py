"""Compares the text that was read from a file with the text that its reader sees."""

import re
import unicodedata
from difflib import SequenceMatcher

import numpy as np

from tests.lab.documents.languages import READINGS

_BRACKETED_READING = re.compile(rf"[(\uff08]\s*(?:{'|'.join(READINGS.values())})\s*[)\uff09]")
_RAISED_DIGITS = re.compile("[⁰¹²³⁴⁵⁶⁷⁸⁹]+")
_LOWERED_DIGITS = re.compile("[₀-₉]+")
_CONTEXT_WORDS = 2
_MAX_EXAMPLE_WORDS = 8


class Comparison:
    """Two texts as lists of words. In a script without spaces, each character counts as a word."""

    def __init__(self, expected_text: str, text: str, *, has_spaces: bool) -> None:
        self._expected = _words(expected_text, has_spaces)
        self._found = _words(text, has_spaces)
        self._separator = " " if has_spaces else ""
        self.errors = _edit_distance(self._expected, self._found)
        """The number of words that are missing, wrong, misplaced or extra."""
        self.share = max(0.0, 1 - self.errors / len(self._expected))
        """The share of words that came back in order, less the extra ones. This is 1 minus the word error rate."""

    def differences(self) -> list[str]:
        """Describe each place where the texts differ. This is slow for very different texts."""
        if not self.errors:
            return []
        differences = []
        matcher = SequenceMatcher(None, self._expected, self._found, autojunk=False)
        for operation, start, end, found_start, found_end in matcher.get_opcodes():
            if operation != "equal":
                expected = self._excerpt(self._expected, start, end)
                found = self._excerpt(self._found, found_start, found_end)
                differences.append(f"{expected!r} became {found!r}")
        return differences

    def _excerpt(self, words: list[str], start: int, end: int) -> str:
        shown_end = min(end, start + _MAX_EXAMPLE_WORDS) + _CONTEXT_WORDS
        return self._separator.join(words[max(0, start - _CONTEXT_WORDS) : shown_end])


def _edit_distance(expected: list[str], found: list[str]) -> int:
    """Return the Levenshtein distance between two lists of words, computing one row of its table at a time."""
    if expected == found:
        return 0
    numbers = {word: number for number, word in enumerate(set(found))}
    found_numbers = np.array([numbers[word] for word in found], np.int32)
    columns = np.arange(len(found) + 1, dtype=np.int32)
    row = columns.copy()
    for word in expected:
        after_substitution = row[:-1] + (found_numbers != numbers.get(word, -1))
        row += 1  # after a deletion
        np.minimum(row[1:], after_substitution, out=row[1:])
        # An insertion costs one for each column, so a running minimum accounts for any number of them.
        row = np.minimum.accumulate(row - columns) + columns
    return int(row[-1])


def _words(text: str, has_spaces: bool) -> list[str]:
    """Split text into words without the punctuation around them, and unify spellings that are equally right.

    Ligatures, presentation forms, radicals in place of ideographs and soft hyphens stay, and so count as errors,
    because a tokenizer would take them for other words.
    """
    text = unicodedata.normalize("NFC", text).replace("\N{MICRO SIGN}", "\N{GREEK SMALL LETTER MU}")
    text = _RAISED_DIGITS.sub(lambda digits: "^" + unicodedata.normalize("NFKC", digits[0]), text)
    text = _LOWERED_DIGITS.sub(lambda digits: "_" + unicodedata.normalize("NFKC", digits[0]), text)
    text = _BRACKETED_READING.sub("", text)

    punctuation = {character for character in set(text) if unicodedata.category(character).startswith("P")}
    ignored = "".join((punctuation | {"|"}) - {"_"})
    pieces = text.split() if has_spaces else "".join(text.split())
    words = (piece.strip(ignored) for piece in pieces)
    return [word for word in words if word]
