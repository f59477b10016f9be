"""Joins lines to paragraphs, also from one column or page to the next."""

import itertools
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from peers.documents.pdf.blocks import Block, make_blocks
from peers.documents.pdf.line_ends import continued, ends_in_hyphen
from peers.documents.pdf.lines import Line
from peers.documents.pdf.margins import body_size
from peers.documents.pdf.scripts import is_unspaced

_NEARBY_LINES = 4
_MIN_MEASURE_EM = 8
_WIDE_MEASURE_EM = 22
_MAX_FOOTNOTE_RATIO = 0.93
_MAX_COMPOUND_SPACING = 1.5
"""A superscript or a subscript pushes lines apart by less than this multiple of their usual distance."""
_SENTENCE_END = re.compile(r"[.!?:。！？؟।॥۔።][\"'”’»)\]」』）]{0,3}(?:\^\S{1,9})?$")  # noqa: RUF001
_BULLET = re.compile(r"[•◦▪▫■□●○‣⁃➢✓☐☑☒·]|[*–-]\s")  # noqa: RUF001
_ITEM_NUMBER = re.compile(r"(?:\(?\d{1,3}(?:\.\d{1,3}){0,5}[.)]|\(?[a-z]\)|\^\d{1,3})\s")
_FOOTNOTE_MARK = re.compile(r"[\^*†‡¹²³⁴⁵⁶⁷⁸⁹]|\d{1,3}(?!\d)")
_DATA = re.compile(r"[!-~]{60}")
"""The start of a line that is no prose, such as base64. Other readers keep its line breaks too."""


class _PlacedLine(NamedTuple):
    line: Line
    is_full: bool
    """Whether the line ends because the next word did not fit."""
    is_indented: bool
    spacing: float | None
    """The distance from the line above, as a multiple of the usual one. None at the top of a block."""
    starts_column: bool


def join_paragraphs(pages: Iterable[list[Line]]) -> Iterator[str]:
    """Yield the text of a document in pieces. Footnotes wait until the paragraph that they interrupt has ended."""
    previous: _PlacedLine | None = None
    waiting_footnotes: list[str] = []
    for lines in pages:
        body, footnotes = _split_footnotes(_place_lines(make_blocks(lines)))
        for current in body:
            if previous is not None:
                ending = _ending(previous, current)
                if waiting_footnotes and ending.endswith("\n"):
                    yield "\n\n".join([ending.rstrip(), *waiting_footnotes, ""])
                    waiting_footnotes.clear()
                else:
                    yield ending
            previous = current
        if footnotes:
            endings = itertools.starmap(_ending, itertools.pairwise(footnotes))
            waiting_footnotes.append("".join(endings) + footnotes[-1].line.text)
    if previous is not None:
        yield "\n\n".join([previous.line.text, *waiting_footnotes])


def _place_lines(blocks: list[Block]) -> list[_PlacedLine]:
    usual_pitches = _usual_pitches(blocks)
    placed: list[_PlacedLine] = []
    for block in blocks:
        is_uniform = len({line.size for line in block.lines}) == 1
        for index, line in enumerate(block.lines):
            nearby = block.lines[max(index - _NEARBY_LINES, 0) : index + _NEARBY_LINES + 1]
            column = nearby if is_uniform else [other for other in nearby if _is_same_size(line, other)]
            following = block.lines[index + 1] if index + 1 < len(block.lines) else None
            spacing = None
            is_indented = False
            if index:
                above = block.lines[index - 1]
                spacing = (above.baseline - line.baseline) / usual_pitches.get(line.size, 1.2 * line.size)
                indent = above.end - line.end if line.reads_from_right else line.start - above.start
                is_indented = indent > 0.7 * line.size
            starts_column = index == 0 and (not placed or placed[-1].line.baseline < line.baseline + line.size)
            placed.append(_PlacedLine(line, _is_full(line, column, following), is_indented, spacing, starts_column))
    return placed


def _usual_pitches(blocks: list[Block]) -> dict[float, float]:
    """Return the distance between the lines of a paragraph, for each font size."""
    pitches: dict[float, list[float]] = defaultdict(list)
    for block in blocks:
        for above, below in itertools.pairwise(block.lines):
            if above.size == below.size:
                pitches[below.size].append(above.baseline - below.baseline)
    return {size: sorted(found)[len(found) // 4] for size, found in pitches.items()}


def _is_same_size(line: Line, other: Line) -> bool:
    return abs(line.size - other.size) <= 0.08 * line.size


def _is_full(line: Line, column: list[Line], following: Line | None) -> bool:
    start = min([other.start for other in column])
    end = max([other.end for other in column])
    measure = end - start
    # The longest of a few short lines, as in an address, says nothing about the width of the column.
    is_narrow = measure < _WIDE_MEASURE_EM * line.size
    if measure < _MIN_MEASURE_EM * line.size or (is_narrow and sum(each.width > 0.8 * measure for each in column) < 2):
        return False
    room = line.start - start if line.reads_from_right else end - line.end
    if following is None:
        return room < max(0.2 * measure, 5 * line.size)
    if is_unspaced(following.text):
        return room < 5 * line.size
    first_word = following.text.split(maxsplit=1)[0]
    word_width = following.width * len(first_word) / len(following.text)
    return room < 1.3 * word_width + line.size


def _split_footnotes(placed: list[_PlacedLine]) -> tuple[list[_PlacedLine], list[_PlacedLine]]:
    """Return the body of a page, and the small print with a footnote's mark that ends it."""
    largest_size = _MAX_FOOTNOTE_RATIO * body_size(each.line for each in placed)
    first = len(placed)
    while first and placed[first - 1].line.size < largest_size:
        first -= 1
    if first < len(placed) and _FOOTNOTE_MARK.match(placed[first].line.text):
        return placed[:first], placed[first:]
    return placed, []


def _ending(previous: _PlacedLine, current: _PlacedLine) -> str:
    """Return the text of the previous line, with whatever separates it from the current one."""
    if _continues(previous, current):
        return continued(previous.line, current.line)
    is_close = current.spacing is not None and current.spacing < 1.2 and _is_same_size(previous.line, current.line)
    return previous.line.text + ("\n" if is_close else "\n\n")


def _continues(previous: _PlacedLine, current: _PlacedLine) -> bool:
    above, below = previous.line, current.line
    if above.direction != below.direction or abs(above.size - below.size) > 0.15 * above.size:
        return False
    if _BULLET.match(below.text) or _DATA.match(below.text) or _DATA.fullmatch(above.text[-60:]):
        return False
    is_finished = _SENTENCE_END.search(above.text[-20:]) is not None
    if _ITEM_NUMBER.match(below.text) and (is_finished or not previous.is_full or _ITEM_NUMBER.match(above.text)):
        return False
    if ends_in_hyphen(above.text) and below.text[0].islower():
        return True
    # A compound such as "E-Mail" goes on with a capital, but so does the next entry of a table.
    is_next_line = current.starts_column if current.spacing is None else current.spacing < _MAX_COMPOUND_SPACING
    is_prose = above.width > _MIN_MEASURE_EM * above.size and "\t" not in above.text + below.text
    if ends_in_hyphen(above.text) and below.text[0].isalpha() and is_next_line and is_prose:
        return True
    # A single wide gap within a sentence is where covered words were, and no row of a table.
    is_table = below.text.count("\t") > (1 if below.text[0].islower() and "\t" not in above.text else 0)
    if is_table or above.text.count("\t") > 1:
        return False

    goes_on_in_lower_case = below.text[0].islower() and not is_finished and above.width > _MIN_MEASURE_EM * above.size
    if current.spacing is None:
        return not is_finished and (goes_on_in_lower_case or (previous.is_full and current.starts_column))
    if current.spacing < 1.2:
        starts_paragraph = is_finished and current.is_indented and not _BULLET.match(above.text)
        return goes_on_in_lower_case or (previous.is_full and not starts_paragraph)
    # A superscript, a reading or another font can push a line down.
    return previous.is_full and not is_finished and not below.text[0].isupper()
