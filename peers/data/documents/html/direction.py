"""Restores the reading order of text that is stored as it appears on the screen, from left to right."""

import re

_RIGHT_TO_LEFT = "\u0590-\u065f\u066d-\u06ef\u06fa-\u08ff\ufb1d-\ufdff\ufe70-\ufefc"
"""Hebrew, Arabic and their neighbours, without the digits."""
_LEFT_TO_RIGHT_LETTER = rf"[^\W\d_{_RIGHT_TO_LEFT}]"
_RIGHT_TO_LEFT_LETTER = re.compile(f"[{_RIGHT_TO_LEFT}]")
_RIGHT_TO_LEFT_RUN = re.compile(rf"[{_RIGHT_TO_LEFT}](?:(?:[^\w{_RIGHT_TO_LEFT}]|\d)*+[{_RIGHT_TO_LEFT}])*+")
_LEFT_TO_RIGHT_RUN = re.compile(
    rf"{_LEFT_TO_RIGHT_LETTER}(?:[^\w{_RIGHT_TO_LEFT}]*+[^\W{_RIGHT_TO_LEFT}])*+|[$€₪]?\d++(?:[.,:/-]\d++)*+%?"
)
"""Words with what lies between them, or a number. Both keep their order in a line of Hebrew."""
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
        text = "\n".join(_reversed(line) for line in text.split("\n"))
    return from_visual_order(text)


def from_visual_order(text: str) -> str:
    """Return the reading order of text in which each line, or each cell of a row, is stored from left to right."""
    return re.sub(r"[^\n\t]+", lambda line: _line_in_reading_order(line[0]), text)


def _line_in_reading_order(line: str) -> str:
    right_to_left_letters = len(_RIGHT_TO_LEFT_LETTER.findall(line))
    if not right_to_left_letters:
        return line
    if right_to_left_letters >= len(re.findall(_LEFT_TO_RIGHT_LETTER, line)):
        return _read_from_the_right(line)
    return _RIGHT_TO_LEFT_RUN.sub(lambda run: _read_from_the_right(run[0]), line)


def _read_from_the_right(text: str) -> str:
    # Reversing these runs beforehand leaves them as they were.
    return _reversed(_LEFT_TO_RIGHT_RUN.sub(lambda run: _reversed(run[0]), text))


def _reversed(text: str) -> str:
    return text[::-1].translate(_MIRRORED)
