"""Joins the lines of a paragraph: with a space, without one, or by taking a hyphen out.

A hyphen may belong to its word, and a Korean line may end within a word. These cases are marked, and decided at the
end by how the document writes the same words elsewhere.
"""

import itertools
import re
from collections import Counter

from peers.documents.pdf import remarks
from peers.documents.pdf.lines import Line
from peers.documents.pdf.scripts import has_right_to_left, is_chinese_or_japanese, is_hangul, is_mark, is_unspaced
from peers.documents.remarks import Remark

# Noncharacters, which the text of a page never has.
_OPEN_HYPHEN = "\ufdd1"
_OPEN_SPACE = "\ufdd2"
_KOREAN_SPACE = "\ufdd3"
_SOFT_HYPHEN = "\xad"
_HYPHENS = "-\u2010"
_LETTER = r"(?:[^\W\d_]|[\u0300-\u036f\u0900-\u0963\u0981-\u0dff])"
_WORD = re.compile(rf"{_LETTER}+(?:[-{_OPEN_HYPHEN}{_OPEN_SPACE}]{_LETTER}+)*")
_OPEN_JOINT = re.compile(f"([{_OPEN_HYPHEN}{_OPEN_SPACE}])")
_CONJUNCTION = re.compile(r"(?:and|or|und|oder|bzw|sowie|och|eller|og)\b")
"""These follow the hyphen of a shortened compound, as in "pre- and post-war"."""
_HYPHENATED_PREFIXES = frozenset(("self", "well", "non", "half", "cross", "e"))
_KOREAN_ENDINGS = tuple("은는이가을를의에다고도로와과며서한된할게및")
"""Particles and verb endings, after which a word is usually complete."""
_MIN_COMPOUND_PART = 3


def ends_in_hyphen(text: str) -> bool:
    """Return whether a line ends with a hyphen that follows a letter."""
    return len(text) > 1 and text[-1] in _HYPHENS + _SOFT_HYPHEN and (text[-2].isalpha() or is_mark(text[-2]))


def continued(line: Line, following: Line) -> str:
    """Return the text of a line as it must be for the following line to be appended."""
    text = line.text
    last, first = text[-1], following.text[0]
    if last == _SOFT_HYPHEN:
        return text[:-1]
    if ends_in_hyphen(text):
        if _CONJUNCTION.match(following.text):
            return text + " "
        starts_name = first.isupper() and not text[-2].isupper()
        is_compound = starts_name or not first.isalpha() or has_right_to_left(text[-2])
        return text if is_compound else text[:-1] + _OPEN_HYPHEN
    if is_hangul(last) and is_hangul(first):
        return text + (_KOREAN_SPACE if line.ends_with_space else _OPEN_SPACE)
    if line.ends_with_space:
        return text + " "
    if (is_unspaced(last) and is_unspaced(first)) or is_chinese_or_japanese(last) or is_chinese_or_japanese(first):
        return text
    is_attached = last in "-/\u2013\u2014\u05be" and not text[-2:-1].isspace()
    return text if is_attached else text + " "


def settle_line_ends(text: str, counts: Counter[Remark]) -> str:
    """Decide the line ends that `continued` left open in a document."""
    # Word processors keep the space at the end of a line, so in their files a line without one ends within a word.
    keeps_spaces = 5 * text.count(_KOREAN_SPACE) > text.count(_OPEN_SPACE)
    if keeps_spaces:
        text = text.replace(_OPEN_SPACE, "")
    text = text.replace(_SOFT_HYPHEN, "").replace(_KOREAN_SPACE, " ")
    if not _OPEN_JOINT.search(text):
        return text
    known = _find_related_words(text)

    def settle(word: re.Match[str]) -> str:
        if not _OPEN_JOINT.search(word[0]):
            return word[0]
        parts = _OPEN_JOINT.split(word[0])
        for index in range(1, len(parts), 2):
            left, right = parts[index - 1].casefold(), parts[index + 1].casefold()
            if parts[index] == _OPEN_HYPHEN:
                parts[index] = "-" if _keeps_hyphen(left, right, known) else ""
            else:
                parts[index] = _korean_joint(left, right, known, counts)
        return "".join(parts)

    return _WORD.sub(settle, text).replace(_OPEN_HYPHEN, "").replace(_OPEN_SPACE, " ")


def _find_related_words(text: str) -> set[str]:
    """Return the words of a document that are a half of a divided word, or both halves with or without a hyphen."""
    wanted: set[str] = set()
    for word in _WORD.finditer(text):
        halves = _OPEN_JOINT.split(word[0].casefold())[::2]
        for left, right in itertools.pairwise(halves):
            wanted.update((left, right, left + right, f"{left}-{right}"))
    return {spelling for word in _WORD.finditer(text) if (spelling := word[0].casefold()) in wanted}


def _keeps_hyphen(left: str, right: str, known: set[str]) -> bool:
    if left + right in known:
        return False
    if f"{left}-{right}" in known or left in _HYPHENATED_PREFIXES:
        return True
    if "-" in left or "-" in right:
        return True  # Typesetters avoid dividing a word that has a hyphen anywhere else.
    return left in known and right in known and min(len(left), len(right)) >= _MIN_COMPOUND_PART


def _korean_joint(left: str, right: str, known: set[str], counts: Counter[Remark]) -> str:
    if left + right in known:
        return ""
    if left in known and right in known:
        return " "
    counts[remarks.GUESSED_SPACES] += 1
    if right in _KOREAN_ENDINGS:
        return ""
    return " " if left in known or right in known or left.endswith(_KOREAN_ENDINGS) else ""
