"""Joins the lines of a paragraph: with a space, without one, or by taking a hyphen out.

A hyphen may belong to its word, and a Korean line may end within a word. These cases are marked, and decided at the
end by how the surrounding pages write the same words.
"""

import re
from collections.abc import Iterable, Iterator

from peers.documents.pdf.lines import Line
from peers.documents.pdf.scripts import has_right_to_left, is_chinese_or_japanese, is_hangul, is_mark, is_unspaced

# Control codes, which the text of a page never has.
_OPEN_HYPHEN = "\x01"
_OPEN_SPACE = "\x02"
_KOREAN_SPACE = "\x03"
_SOFT_HYPHEN = "\xad"
_HYPHENS = "-\u2010"
_LETTER = r"(?:[^\W\d_]|[\u0300-\u036f\u0900-\u0963\u0981-\u0dff])"
_FIRST_WORD = re.compile(rf"^{_LETTER}+(?:-{_LETTER}+)*")
_JOINED_WORD = re.compile(rf"{_LETTER}+(?:[-{_OPEN_HYPHEN}{_OPEN_SPACE}]{_LETTER}+)*")
_OPEN_JOINT = re.compile(f"([{_OPEN_HYPHEN}{_OPEN_SPACE}])")
_CONJUNCTION = re.compile(r"(?:and|or|und|oder|bzw|sowie|och|eller|og)\b")
"""These follow the hyphen of a shortened compound, as in "pre- and post-war"."""
_HYPHENATED_PREFIXES = frozenset(("self", "well", "non", "half", "cross", "e"))
_KOREAN_ENDINGS = tuple("은는이가을를의에다고도로와과며서한된할게및")
"""Particles and verb endings, after which a word is usually complete."""
_MIN_COMPOUND_PART = 3
_MAX_WORD_CHARACTERS = 80
_PASSAGE_CHARACTERS = 2**16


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


def settle_line_ends(passages: list[str]) -> str:
    """Return the text of some passages, after deciding the line ends that `continued` left open."""
    korean_spaces = sum(passage.count(_KOREAN_SPACE) for passage in passages)
    # Word processors keep the space at the end of a line, so in their files a line without one ends within a word.
    keeps_spaces = 5 * korean_spaces > sum(passage.count(_OPEN_SPACE) for passage in passages)
    for index, passage in enumerate(passages):
        passage = passage.replace(_OPEN_SPACE, "") if keeps_spaces else passage
        passages[index] = passage.replace(_SOFT_HYPHEN, "").replace(_KOREAN_SPACE, " ")
    divided = [index for index, passage in enumerate(passages) if _OPEN_HYPHEN in passage or _OPEN_SPACE in passage]
    known = _find_words(passages) if divided else set[str]()

    for index in divided:
        parts = _OPEN_JOINT.split(passages[index])
        for joint in range(1, len(parts), 2):
            left = "".join(_FIRST_WORD.findall(parts[joint - 1][:-_MAX_WORD_CHARACTERS:-1]))[::-1].casefold()
            right = "".join(_FIRST_WORD.findall(parts[joint + 1][:_MAX_WORD_CHARACTERS])).casefold()
            if parts[joint] == _OPEN_HYPHEN:
                parts[joint] = "-" if _keeps_hyphen(left, right, known) else ""
            else:
                parts[joint] = _korean_joint(left, right, known)
        passages[index] = "".join(parts)
    return "".join(passages)


def gather_passages(lines: Iterable[str]) -> Iterator[str]:
    """Join lines to passages that end between words. A whole book would be copied in each step."""
    passage = ""
    for line in lines:
        passage += line
        if len(passage) > _PASSAGE_CHARACTERS and line.endswith((" ", "\n")):
            yield passage
            passage = ""
    if passage:
        yield passage


def _find_words(passages: list[str]) -> set[str]:
    """Return the words of a document. The halves of a divided word do not count."""
    tokens: set[str] = set()
    for passage in passages:
        tokens.update(passage.split())
    words = {token.casefold() for token in tokens if token.isalpha()}
    return words.union(_JOINED_WORD.findall(" ".join(token for token in tokens if not token.isalpha()).casefold()))


def _keeps_hyphen(left: str, right: str, known: set[str]) -> bool:
    if left + right in known:
        return False
    if f"{left}-{right}" in known or left in _HYPHENATED_PREFIXES:
        return True
    if "-" in left or "-" in right:
        return True  # Typesetters avoid dividing a word that has a hyphen anywhere else.
    return left in known and right in known and min(len(left), len(right)) >= _MIN_COMPOUND_PART


def _korean_joint(left: str, right: str, known: set[str]) -> str:
    if left + right in known:
        return ""
    if left in known and right in known:
        return " "
    if right in _KOREAN_ENDINGS:
        return ""
    return " " if left in known or right in known or left.endswith(_KOREAN_ENDINGS) else ""
