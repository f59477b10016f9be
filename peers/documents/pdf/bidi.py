"""Turns a line with right-to-left text from the order on the page into the order of reading.

This inverts the Unicode bidirectional algorithm (UAX #9), whose rules are named in the comments. Some lines can be
read in two ways, and then the more usual reading is chosen.
"""

import itertools
import unicodedata

_LEFT, _RIGHT, _NUMBER, _NEUTRAL = "L", "R", "EN", "ON"
_BRACKETS = ("()", "[]", "{}", "«»", "‹›")  # noqa: RUF001
_PAIR_OF = {bracket: pair for pair in _BRACKETS for bracket in pair}
_SENTENCE_ENDS = frozenset(".!?:")
_CLOSES_WORD = frozenset(" \t.,;:!?)]}\u060c\u061b\u061f")


def count_directions(pieces: list[str]) -> tuple[int, int]:
    """Return the numbers of left-to-right and of right-to-left letters."""
    classes = [_bidi_class(piece) for piece in pieces]
    return classes.count("L"), classes.count("R") + classes.count("AL")


def reads_from_right(pieces: list[str], context_reads_from_right: bool) -> bool:
    """Return whether a line, given from left to right, belongs to a right-to-left paragraph."""
    left_letters, right_letters = count_directions(pieces)
    stop_on_left = pieces[0] in _SENTENCE_ENDS
    stop_on_right = pieces[-1] in _SENTENCE_ENDS
    if not right_letters:
        return context_reads_from_right and stop_on_left and not stop_on_right
    if not left_letters:
        return True
    if stop_on_left != stop_on_right:
        return stop_on_left
    if context_reads_from_right:
        return 12 * right_letters > left_letters
    return right_letters > 2 * left_letters


def order_from_right(pieces: list[str]) -> list[str]:
    """Return the pieces of a right-to-left line, given from left to right, in reading order."""
    kinds = _resolve_numbers(pieces)
    _fill_between(kinds, _LEFT)
    _include_closing_brackets(pieces, kinds)
    return _orient_brackets(_reverse_around_runs(pieces, kinds))


def order_from_left(pieces: list[str]) -> list[str]:
    """Return the pieces of a left-to-right line with right-to-left words in reading order."""
    kinds = _resolve_numbers(pieces)
    is_embedded = [_RIGHT if kind == _NUMBER else kind for kind in kinds]
    _fill_between(is_embedded, _RIGHT)
    ordered: list[str] = []
    for kind, members in itertools.groupby(range(len(pieces)), key=lambda index: is_embedded[index]):
        indices = list(members)
        part = slice(indices[0], indices[-1] + 1)
        if kind == _RIGHT and _RIGHT in kinds[part]:
            ordered += _reverse_around_runs(pieces[part], kinds[part])
        else:
            ordered += pieces[part]
    return _orient_brackets(ordered)


def _bidi_class(piece: str) -> str:
    # A superscript such as "^2" or "_(i,j)" has the direction of its content.
    content = piece.lstrip("^_( ") or piece
    return unicodedata.bidirectional(content[0])


def _resolve_numbers(pieces: list[str]) -> list[str]:
    """Return the kind of each piece, where a number includes its separators and signs."""
    classes = [_bidi_class(piece) for piece in pieces]
    # W2: after Arabic letters, which are to their right, digits are not joined by plus and minus.
    is_arabic = "AL" in classes
    for index in reversed(range(len(classes))):
        if classes[index] in ("L", "R", "AL"):
            is_arabic = classes[index] == "AL"
        elif classes[index] == "EN" and is_arabic:
            classes[index] = "AN"
    # W7: a number after Latin letters belongs to them.
    follows_latin = False
    for index, bidi_class in enumerate(classes):
        if bidi_class in ("L", "R", "AL"):
            follows_latin = bidi_class == "L"
        elif bidi_class in ("EN", "AN") and follows_latin and pieces[index].isascii():
            classes[index] = "L"

    named_kinds = {"L": _LEFT, "R": _RIGHT, "AL": _RIGHT, "EN": _NUMBER, "AN": _NUMBER}
    kinds = [named_kinds.get(bidi_class, _NEUTRAL) for bidi_class in classes]
    for index, bidi_class in enumerate(classes):
        before = classes[index - 1] if index else ""
        after = classes[index + 1] if index + 1 < len(classes) else ""
        # W4: one separator between digits. W5: a percent or currency sign beside them.
        is_separator = bidi_class == "CS" or (bidi_class == "ES" and before == "EN")
        if is_separator and before == after and before in ("EN", "AN"):
            kinds[index] = _NUMBER
        elif bidi_class == "ET" and index and pieces[index - 1].isdigit():
            kinds[index] = kinds[index - 1]
        elif bidi_class == "ET" and after == "EN":
            kinds[index] = _NUMBER
    return kinds


def _fill_between(kinds: list[str], kind: str) -> None:
    """N1: give neutral pieces the direction that the pieces on both sides of them have."""
    previous = None
    for index, current in enumerate(kinds):
        if current == _NEUTRAL:
            continue
        if previous is not None and current == kind == kinds[previous]:
            kinds[previous + 1 : index] = [kind] * (index - previous - 1)
        previous = index


def _include_closing_brackets(pieces: list[str], kinds: list[str]) -> None:
    """N0: a bracket that opens within Latin text, as in "f(x)", also closes there."""
    open_pairs: set[str] = set()
    for index, piece in enumerate(pieces):
        pair = _PAIR_OF.get(piece)
        if pair in open_pairs:
            kinds[index] = _LEFT
            open_pairs.discard(pair)
        elif kinds[index] != _LEFT:
            open_pairs.clear()
        elif pair is not None:
            open_pairs.add(pair)


def _reverse_around_runs(pieces: list[str], kinds: list[str]) -> list[str]:
    """Reverse the pieces, except within numbers and left-to-right words."""
    ordered: list[str] = []
    pairs = zip(reversed(pieces), reversed(kinds), strict=True)
    for is_left_to_right, members in itertools.groupby(pairs, key=lambda pair: pair[1] in (_LEFT, _NUMBER)):
        run = [piece for piece, _ in members]
        if is_left_to_right:
            run.reverse()
            # The mark of a footnote follows a number in the direction of the line, so it is on its left.
            if run[0].startswith("^"):
                run.append(run.pop(0))
        ordered += run
    return ordered


def _orient_brackets(pieces: list[str]) -> list[str]:
    """Make each bracket open or close as its place suggests.

    Right-to-left text shows brackets mirrored, and programs disagree on whether to store their shape or their meaning.
    """
    oriented = list(pieces)
    open_pairs: set[str] = set()
    for index, piece in enumerate(pieces):
        pair = _PAIR_OF.get(piece)
        if pair is None:
            continue
        starts_word = index == 0 or oriented[index - 1] in (" ", "\t", "(", "[")
        ends_word = index + 1 == len(pieces) or pieces[index + 1] in _CLOSES_WORD
        opens = starts_word if starts_word != ends_word else pair not in open_pairs
        opening, closing = pair
        if opens:
            oriented[index] = opening
            open_pairs.add(pair)
        else:
            oriented[index] = closing
            open_pairs.discard(pair)
    return oriented
