"""Joins the visible pieces of a page into plain text, with the spaces and line breaks that a reader sees."""

import io
import re
import unicodedata
from enum import IntEnum
from typing import NamedTuple

from peers.documents.notation import subscript, superscript, with_plain_fractions


class Gap(IntEnum):
    """What separates two pieces of text. Of several gaps in one place, the widest counts."""

    NONE = 0
    WORD = 1
    """A space, except in scripts that have none between words. A line break in the source is such a gap."""
    SPACE = 2
    CELL = 3
    LINE = 4
    PARAGRAPH = 5


_GAP_TEXTS = ("", " ", " ", "\t", "\n", "\n\n")
_WHITE_SPACE = " \t\r\n\f"
_COLLAPSIBLE = re.compile(r"[ \t\r\n\f]{2,}|[\t\r\n\f]")
_UNSEEN_CHARACTERS = str.maketrans("", "", "\xad\ufeff")
_BLANK = re.compile(r"[\s\xad\u034f\u200b-\u200f\u2060\u2800\ufeff]*")
"""Also matches the characters with which newsletters fill the preview in a list of mail."""


class CellStart(NamedTuple):
    """The state of a writer before a cell of a table."""

    characters: int
    is_gap_fixed: bool


def is_blank(text: str) -> bool:
    return _BLANK.fullmatch(text) is not None


def count_characters(text: str) -> int:
    return sum(map(len, text.split()))


def finished(raw_text: str) -> str:
    return with_plain_fractions(raw_text.strip())


class TextWriter:
    """Collects text. Gaps are only written between two pieces, so hidden and empty elements leave no trace."""

    def __init__(self) -> None:
        self.characters = 0
        self._buffers = [io.StringIO()]
        """The text, followed by that of each open superscript or subscript."""
        self._scripts = ""
        self._before_scripts: list[str] = []
        self._last_character = ""
        self._gap = Gap.NONE
        self._is_gap_fixed = False
        """Set at the start of a cell, whose first paragraph must not break the row."""
        self._empty_cells = 0
        """Those since the last text of a row. Each gets a tab, so that the next cell stays in its column."""
        self._markers: list[str] = []
        """The numbers of list items, which wait for the items' first text."""

    @property
    def pending_gap(self) -> Gap:
        return self._gap

    @property
    def position(self) -> int:
        """The length of the text so far, without a superscript or subscript that is still open."""
        return self._buffers[0].tell()

    def add_gap(self, gap: Gap) -> None:
        if gap > self._gap and not self._is_gap_fixed:
            self._gap = gap

    def break_line(self) -> None:
        self.add_gap(Gap.PARAGRAPH if self._gap >= Gap.LINE else Gap.LINE)

    def start_cell(self) -> CellStart:
        start = CellStart(self.characters, self._is_gap_fixed)
        self.add_gap(Gap.CELL)
        self._is_gap_fixed = True
        return start

    def end_cell(self, start: CellStart, *, holds_column: bool) -> None:
        """End a cell. `holds_column` is False for one that may only be there for the layout."""
        if self.characters == start.characters:
            self._is_gap_fixed = start.is_gap_fixed
            self._empty_cells += holds_column
        else:
            self._gap = Gap.CELL

    def end_row(self) -> None:
        self._empty_cells = 0

    def start_item(self, marker: str) -> None:
        self._markers.append(marker)

    def end_item(self) -> None:
        """End a list item. If it had no text, its number is dropped."""
        if self._markers:
            self._markers.pop()

    def write(self, text: str, scripts: str = "") -> None:
        """Add text in which each run of white space is one gap. `scripts` is as in `Style`."""
        if is_blank(text):
            self._write_blank(text, scripts)
            return
        words = text.strip(_WHITE_SPACE)
        leading, _, trailing = text.partition(words)
        self.add_gap(_gap_of(leading))
        self.write_exactly(_COLLAPSIBLE.sub(_collapsed, words), scripts)
        self._gap = _gap_of(trailing)

    def _write_blank(self, text: str, scripts: str) -> None:
        if any(character.isspace() for character in text):
            self.add_gap(_gap_of(text))
        elif text and self._gap is Gap.NONE and self.characters:
            self.write_exactly(text, scripts)  # such as a joiner within a word

    def write_exactly(self, text: str, scripts: str = "") -> None:
        """Add text with its white space as it is."""
        text = text.translate(_UNSEEN_CHARACTERS)
        if not text:
            return
        if self._gap >= Gap.CELL:
            self._close_scripts(keep=0)
        while not scripts.startswith(self._scripts):
            self._close_scripts(keep=len(self._scripts) - 1)

        is_joined = self._gap is Gap.WORD and _are_joined(self._last_character, text[0])
        gap_text = "" if is_joined or not self.characters else _GAP_TEXTS[self._gap]
        if self._last_character == "\n":  # preformatted text has ended its line itself
            gap_text = gap_text[1:] if self._gap is not Gap.CELL else gap_text
        lead = gap_text + "\t" * self._empty_cells + "".join(f"{marker} " for marker in self._markers if marker)
        self._buffers[-1].write(lead)

        for mark in scripts[len(self._scripts) :]:
            self._scripts += mark
            self._before_scripts.append(lead[-1:] or self._last_character)
            self._buffers.append(io.StringIO())
        self._buffers[-1].write(text)

        self.characters += len(text)
        self._last_character = text[-1]
        self._gap = Gap.NONE
        self._is_gap_fixed = False
        self._empty_cells = 0
        self._markers.clear()

    def _close_scripts(self, keep: int) -> None:
        while len(self._scripts) > keep:
            text = self._buffers.pop().getvalue()
            before = self._before_scripts.pop()
            self._buffers[-1].write(superscript(text, before) if self._scripts[-1] == "^" else subscript(text))
            self._scripts = self._scripts[:-1]

    def text(self) -> str:
        """Return all that was written."""
        return finished(self.raw_text())

    def raw_text(self) -> str:
        """Return the text to which positions refer."""
        self._close_scripts(keep=0)
        return self._buffers[0].getvalue()


def _gap_of(white_space: str) -> Gap:
    if not white_space:
        return Gap.NONE
    return Gap.WORD if "\n" in white_space else Gap.SPACE


def _collapsed(white_space: re.Match[str]) -> str:
    before = white_space.string[white_space.start() - 1]
    after = white_space.string[white_space.end()]
    return "" if "\n" in white_space[0] and _are_joined(before, after) else " "


def _are_joined(before: str, after: str) -> bool:
    """Return whether a line break in the source vanishes between two characters, as in Chinese and Japanese."""
    if before.isascii() or after.isascii():
        return False
    if "\u200b" in (before, after):
        return True
    # Quotation marks and dashes have no width of their own, and take that of their neighbour.
    is_unspaced = [_is_unspaced(character) for character in (before, after)]
    is_punctuation = [unicodedata.category(character).startswith("P") for character in (before, after)]
    return any(is_unspaced) and all(map(max, is_unspaced, is_punctuation, strict=False))


def _is_unspaced(character: str) -> bool:
    is_wide = unicodedata.east_asian_width(character) in ("W", "F", "H")
    return is_wide and unicodedata.category(character) != "So" and "HANGUL" not in unicodedata.name(character, "")
