"""Tells prose from figures, names and settings, by how much of a text stands in sentences."""

import re
from collections.abc import Iterable

_MIN_SENTENCE_WORDS = 6
_MIN_PROSE_SHARE = 1 / 3
_WITHOUT_SPACES = "\u0e00-\u109f\u1780-\u17ff\u3040-\u9fff"
"""The scripts that do not separate their words, from Thai to Chinese. Two characters count as a word."""
_WORD = re.compile(rf"[{_WITHOUT_SPACES}]{{2}}|(?<!\S)\W?[^\W\d_]")


def is_prose(cells: Iterable[str]) -> bool:
    """Return whether a good part of the characters of a table's cells, or of similar values, are in sentences."""
    characters = 0
    in_sentences = 0
    for cell in map(str.strip, cells):
        characters += len(cell)
        if len(_WORD.findall(cell)) >= _MIN_SENTENCE_WORDS:
            in_sentences += len(cell)
    return in_sentences > _MIN_PROSE_SHARE * characters
