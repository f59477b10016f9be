"""Removes running heads, page numbers and watermarks, which would interrupt the sentences that continue overleaf."""

import itertools
import math
import re
import statistics
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from peers.documents.pdf.geometry import Box
from peers.documents.pdf.lines import Line

_NEIGHBOUR_PAGES = 4
"""Each page is compared with this many on either side, since left and right pages have different heads."""
_MARGIN_SHARE = 0.2
_OUTER_MARGIN_SHARE = 0.1
_MAX_MARGIN_ROWS = 4
_MAX_MARGIN_LINES = 12
_MAX_CHARACTERS = 300
_MIN_PITCHES = 8
_NUMBER = re.compile(r"\d{1,9}")
_ROMAN = r"(?=[ivxl])l?x{0,3}(?:ix|iv|v?i{0,3})"
_PAGE_NUMBER = re.compile(
    rf"(?:page|seite|página|pagina|p\.|стр\.|第)?[-–—\[( ]*(?:\d{{1,4}}|{_ROMAN})"  # noqa: RUF001
    r"(?: ?(?:/|of|von|de|sur|di|из) ?\d{1,4})?[-–—\]) 页頁]*",  # noqa: RUF001
    re.IGNORECASE,
)


@dataclass
class Page:
    index: int
    bounds: Box
    lines: list[Line]
    in_margins: list[Line] = field(default_factory=list[Line])
    """The lines that stand apart from the text at the top or bottom, or that run in another direction."""

    def height_share(self, line: Line) -> float:
        """Return where a line is between the bottom (0) and the top (1) of the page, as it is held to read the line."""
        cosine, sine = math.cos(math.radians(line.direction)), math.sin(math.radians(line.direction))
        left, bottom, right, top = self.bounds
        corners = [y * cosine - x * sine for x in (left, right) for y in (bottom, top)]
        return (line.baseline - min(corners)) / max(max(corners) - min(corners), 1.0)


def without_margins(pages: Iterable[Page]) -> Iterator[list[Line]]:
    """Yield the remaining lines of each page. Only a few pages are held at a time."""
    window: deque[Page] = deque(maxlen=2 * _NEIGHBOUR_PAGES + 1)
    waiting: deque[Page] = deque()
    for page in pages:
        page.in_margins = _find_margin_lines(page)
        window.append(page)
        waiting.append(page)
        if len(waiting) > _NEIGHBOUR_PAGES:
            yield _body(waiting.popleft(), window)
    for page in waiting:
        yield _body(page, window)


def body_size(lines: Iterable[Line]) -> float:
    """Return the font size that most characters have."""
    return _most_common([(line.size, len(line.text)) for line in lines])


def _most_common(weighted_values: list[tuple[float, int]]) -> float:
    weights: dict[float, int] = {}
    for value, weight in weighted_values:
        weights[value] = weights.get(value, 0) + weight
    return max(weights, key=lambda value: weights[value], default=0.0)


def _find_margin_lines(page: Page) -> list[Line]:
    main_direction = _most_common([(line.direction, len(line.text)) for line in page.lines])
    crosswise = [line for line in page.lines if line.direction != main_direction]
    from_top = [line for line in page.lines if line.direction == main_direction]
    from_top.sort(key=lambda line: -line.baseline)

    # Double spacing alone sets no line apart.
    pitches = [above.baseline - below.baseline for above, below in itertools.pairwise(from_top)]
    pitches = [pitch for pitch in pitches if pitch > 1]
    usual_pitch = statistics.median_low(pitches) if len(pitches) >= _MIN_PITCHES else 0.0
    at_top = itertools.takewhile(lambda line: page.height_share(line) > 1 - _MARGIN_SHARE, from_top)
    at_bottom = itertools.takewhile(lambda line: page.height_share(line) < _MARGIN_SHARE, reversed(from_top))
    lines = _detached(from_top, list(at_top), usual_pitch) + _detached(from_top[::-1], list(at_bottom), usual_pitch)
    lines += crosswise if len(crosswise) <= _MAX_MARGIN_LINES else []
    return [line for line in lines if len(line.text) <= _MAX_CHARACTERS and not _is_in_column_of_numbers(line, page)]


def _is_in_column_of_numbers(line: Line, page: Page) -> bool:
    """Return whether a number has another right above or below it, as in a table, which a page number has not."""
    if not line.text.isdigit():
        return False
    aligned = [each for each in page.lines if each.text.isdigit() and each.start < line.end and line.start < each.end]
    return len(aligned) > 2 and any(0 < abs(other.baseline - line.baseline) < 2.7 * line.size for other in aligned)


def _detached(from_edge: list[Line], in_margin: list[Line], usual_pitch: float) -> list[Line]:
    """Return the outermost lines, up to the last gap in the margin that is wider than the spacing of lines."""
    count = 0
    rows = 0
    for index, line in enumerate(in_margin[:_MAX_MARGIN_LINES]):
        if index + 1 == len(from_edge):
            return in_margin
        inner = from_edge[index + 1]
        gap_em = abs(line.baseline - inner.baseline) / min(line.size, inner.size)
        rows += gap_em > 0.5
        if rows > _MAX_MARGIN_ROWS:
            break
        differs_in_size = line.size < 0.95 * inner.size
        is_apart = gap_em > 1.6 and abs(line.baseline - inner.baseline) > 1.1 * usual_pitch
        if is_apart or (gap_em > 0.5 and (differs_in_size or _PAGE_NUMBER.fullmatch(line.text))):
            count = index + 1
    return in_margin[:count]


def _body(page: Page, window: deque[Page]) -> list[Line]:
    if not page.in_margins:
        return page.lines
    # A second copy of a page tells nothing about its margins.
    texts = [line.text for line in page.lines]
    others = [other for other in window if [line.text for line in other.lines] != texts]
    largest_size = 1.15 * body_size(line for near in window for line in near.lines)
    removed = {line for line in page.in_margins if _is_furniture(line, page, others, largest_size)}
    # A running head that changes with the section shares its row with the page number.
    numbers = [line for line in removed if _PAGE_NUMBER.fullmatch(line.text)]
    for line in page.in_margins:
        if any(_is_same_place(line, number) for number in numbers):
            removed.add(line)
    # A line with text both above and below it is part of that text.
    body = [line for line in page.lines if line not in removed]
    removed = {line for line in removed if not _is_enclosed(line, body)}
    body = [line for line in page.lines if line not in removed]
    is_only_text = not body and not all(_PAGE_NUMBER.fullmatch(line.text) for line in removed)
    has_repeated_text = is_only_text and not any(len(other.lines) > len(other.in_margins) for other in others)
    return page.lines if has_repeated_text else body


def _is_enclosed(line: Line, body: list[Line]) -> bool:
    offsets = [other.baseline - line.baseline for other in body if other.direction == line.direction]
    return bool(offsets) and min(offsets) < -line.size / 2 and max(offsets) > line.size / 2


def _is_furniture(line: Line, page: Page, others: list[Page], largest_size: float) -> bool:
    height = page.height_share(line)
    is_near_edge = min(height, 1 - height) < _OUTER_MARGIN_SHARE
    is_slanted = line.direction % 90 != 0
    if line.is_artifact and (is_near_edge or is_slanted) and len(page.lines) > 1:
        return True
    if line.size > largest_size and not is_slanted and not _PAGE_NUMBER.fullmatch(line.text):
        return False  # A heading, such as "Chapter 2".

    numbered_alike = 0
    for other in others:
        pages_apart = other.index - page.index
        for twin in other.in_margins:
            if _is_same_place(line, twin):
                if _is_repetition(line.text, twin.text, pages_apart):
                    return True
                numbered_alike += _share_page_numbering(line.text, twin.text, pages_apart)
    if _PAGE_NUMBER.fullmatch(line.text):
        is_own_number = str(page.index + 1) in _NUMBER.findall(line.text)
        is_year = line.text.isdigit() and len(line.text) == 4
        return is_own_number or numbered_alike > 0 or (is_near_edge and not is_year and line.size <= largest_size)
    return numbered_alike >= 2 and is_near_edge


def _is_same_place(line: Line, other: Line) -> bool:
    is_same_size = abs(line.size - other.size) < 0.25 * line.size
    return line.direction == other.direction and is_same_size and abs(line.baseline - other.baseline) < line.size / 2


def _is_repetition(text: str, other: str, pages_apart: int) -> bool:
    """Return whether two lines are the same, except for a number that counts the pages."""
    if sorted(_NUMBER.sub(" 0 ", text).split()) != sorted(_NUMBER.sub(" 0 ", other).split()):
        return False
    numbers = Counter(map(int, _NUMBER.findall(text)))
    other_numbers = Counter(map(int, _NUMBER.findall(other)))
    changed = [number + pages_apart for number in (numbers - other_numbers).elements()]
    return sorted(changed) == sorted((other_numbers - numbers).elements())


def _share_page_numbering(text: str, other: str, pages_apart: int) -> bool:
    """Return whether both lines begin or end with a number, and these differ as their pages do."""
    return any(number + pages_apart in _outer_numbers(other) for number in _outer_numbers(text))


def _outer_numbers(text: str) -> list[int]:
    cells = text.split("\t")
    return [int(cell) for cell in (cells[0], cells[-1]) if _NUMBER.fullmatch(cell)]
