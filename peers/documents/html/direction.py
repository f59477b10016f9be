"""Restores the reading order of text that is stored as it appears on the screen, from left to right."""

import re

_MIRRORED = str.maketrans("()[]{}<>«»", ")(][}{><»«")
_FINAL_LETTER_FIRST = re.compile(r"(?<![\u0591-\u05f4])[ךםןףץ][א-ת]")
_FINAL_LETTER_LAST = re.compile(r"[א-ת][ךםןףץ](?![א-ת])")


def is_logical_hebrew(text: str) -> bool:
    """Return whether the final forms of Hebrew letters end the words of a text, as they do in reading order."""
    final_first = sum(1 for _ in _FINAL_LETTER_FIRST.finditer(text))
    final_last = sum(1 for _ in _FINAL_LETTER_LAST.finditer(text))
    return final_last > final_first


def from_override(text: str, direction: str) -> str:
    """Return the reading order of text whose every character is laid out in one direction, "ltr" or "rtl"."""
    if direction == "rtl":
        text = "\n".join(line[::-1].translate(_MIRRORED) for line in text.split("\n"))
    return from_visual_order(text)


def from_visual_order(text: str) -> str:
    """Return the reading order of text in which each line, or each cell of a row, is stored from left to right."""
    return re.sub(r"[^\n\t]+", lambda line: _line_in_reading_order(line[0]), text)


def _line_in_reading_order(line: str) -> str:
    from peers.documents.pdf import bidi  # its package loads PDFium, which few pages should wait for

    characters = list(line)
    left_to_right_letters, right_to_left_letters = bidi.count_directions(characters)
    if not right_to_left_letters:
        return line
    if bidi.reads_from_right(characters, right_to_left_letters > left_to_right_letters):
        return "".join(bidi.order_from_right(characters))
    return "".join(bidi.order_from_left(characters))
