"""Gathers clusters into *rows*: the clusters of one line of one column, without East Asian readings (ruby).

The order of painting is trusted only for neighbours. Browsers paint positioned words last, and some programs paint
two columns line by line.
"""

import bisect
import itertools
import math
import re
from collections import defaultdict
from dataclasses import dataclass

from peers.documents.pdf.glyphs import Cluster
from peers.documents.pdf.line_numbers import without_line_numbers
from peers.documents.pdf.rules import VerticalRules
from peers.documents.pdf.scripts import HAN, KANA_AND_BOPOMOFO, is_chinese_or_japanese

_WORD_GAP_EM = 0.9
"""A wider gap may be the one between two columns."""
_TOUCHING_GAP_EM = 0.5
_JUSTIFIED_GAP_EM = 4.0
_MIN_CELL_GAP_EM = 0.1
_MAX_RAISE_EM = 0.62
_MAX_DROP_EM = 0.42
_MAX_SIZE_RATIO = 2.3
_NEARBY_ROWS = 48
"""The number of rows at a similar height with which each row is compared, so that the time stays linear."""
_MIN_COLUMN_LINES = 3
_MIN_COLUMN_EM = 10
_MAX_RUBY_RATIO = 0.67
_KANA_READING = re.compile(f"[{KANA_AND_BOPOMOFO}\u02c7\u02ca\u02cb\u02d9 ]+")
_LATIN_READING = re.compile("[a-z\u00e0-\u01dc ]+")
_HAS_HAN = re.compile(f"[{HAN}]")


@dataclass(eq=False, slots=True)
class Row:
    clusters: list[Cluster]
    index: int
    """The position in the order of painting."""
    direction: int
    start: float
    end: float
    baseline: float
    size: float
    is_blank: bool
    """Whether it has only spaces. Otherwise those at its ends are outside `start` and `end`, since they do not show."""

    @property
    def text(self) -> str:
        """The text in the order of painting."""
        return "".join([cluster.text for cluster in self.clusters])

    def is_level_with(self, other: Row | Cluster) -> bool:
        """Return whether both are on one line, where the smaller may be a superscript or a subscript."""
        large, small = (self, other) if self.size >= other.size else (other, self)
        if self.direction != other.direction:
            return False
        offset = small.baseline - large.baseline
        if large.size > _MAX_SIZE_RATIO * small.size:
            return abs(offset) < _MAX_DROP_EM * small.size
        return -_MAX_DROP_EM * large.size < offset < _MAX_RAISE_EM * large.size

    def gap_to(self, other: Row | Cluster) -> float:
        """Return the distance along the line in ems, which is negative if they overlap."""
        return max(other.start - self.end, self.start - other.end) / max(self.size, other.size)

    def extend(self, clusters: list[Cluster], extent: Row | Cluster) -> None:
        is_blank = extent.is_blank if isinstance(extent, Row) else extent.text.isspace()
        is_larger = extent.size > 1.1 * self.size and 4 * len(extent.text) >= len(self.text)
        if self.is_blank or (is_larger and not is_blank):
            self.size = extent.size
            self.baseline = extent.baseline
        if self.is_blank:
            self.start, self.end, self.is_blank = extent.start, extent.end, is_blank
        elif not is_blank:
            self.start = min(self.start, extent.start)
            self.end = max(self.end, extent.end)
        self.clusters += clusters


def make_rows(clusters: list[Cluster], rules: VerticalRules) -> list[Row]:
    """Return the rows of a page in the order of painting."""
    _lift_drop_caps(clusters)
    runs = _split_into_runs(clusters, rules)
    remaining = list(itertools.chain.from_iterable(without_line_numbers([run.clusters for run in runs])))
    if remaining != clusters:
        runs = _split_into_runs(remaining, rules)
    rows = [row for row in _join_adjacent(_without_ruby(runs), rules) if not row.is_blank]
    rows = _join_cells(rows, rules)
    return _fill_holes(rows, rules)


def _lift_drop_caps(clusters: list[Cluster]) -> None:
    """Move an initial that spans several lines into the first of them."""
    for initial, following in itertools.pairwise(clusters):
        if initial.size < 1.8 * following.size or len(initial.text) > 1 or not initial.text.isalpha():
            continue
        is_lower = 0.8 * following.size < following.baseline - initial.baseline < initial.size
        if is_lower and abs(following.start - initial.end) < following.size:
            initial.baseline = following.baseline
            initial.size = following.size
            initial.end = following.start
            following.follows_gap = False


def _split_into_runs(clusters: list[Cluster], rules: VerticalRules) -> list[Row]:
    """Return the sequences of clusters that are painted one after the other, and side by side."""
    runs: list[Row] = []
    for cluster in clusters:
        if runs and _is_within(runs[-1], cluster, _word_gap_em(runs[-1], cluster), rules):
            runs[-1].extend([cluster], cluster)
        else:
            place = (cluster.direction, cluster.start, cluster.end, cluster.baseline, cluster.size)
            runs.append(Row([cluster], len(runs), *place, is_blank=cluster.text.isspace()))
    return runs


def _word_gap_em(run: Row, cluster: Cluster) -> float:
    """Return how far a cluster may be from a run and still continue it. Spaces may fill a gap of any width."""
    last = run.clusters[-1]
    is_filled = last.text.isspace() and abs(cluster.start - last.end) < _MIN_CELL_GAP_EM * cluster.size
    return math.inf if is_filled else _WORD_GAP_EM


def _without_ruby(runs: list[Row]) -> list[Row]:
    bases = sorted((run for run in runs if _HAS_HAN.search(run.text)), key=lambda run: run.baseline)
    baselines = [base.baseline for base in bases]

    def is_ruby(run: Row) -> bool:
        if _KANA_READING.fullmatch(run.text):
            max_height_em = 1.5
        elif _LATIN_READING.fullmatch(run.text):
            max_height_em = 1.3
        else:
            return False
        below = bisect.bisect_left(baselines, run.baseline)
        return any(
            base.direction == run.direction
            and run.size <= _MAX_RUBY_RATIO * base.size
            and run.baseline - base.baseline < max_height_em * base.size
            and base.gap_to(run) < 0
            for base in bases[max(below - _NEARBY_ROWS, 0) : below]
        )

    return [run for run in runs if not is_ruby(run)] if bases else runs


def _join_adjacent(runs: list[Row], rules: VerticalRules) -> list[Row]:
    """Join the runs that touch on one line, whenever they were painted."""
    rows: list[Row] = []
    open_rows: dict[tuple[int, int], list[Row]] = defaultdict(list)
    band_height = 2 * max(sorted(run.size for run in runs)[len(runs) // 2], 1.0) if runs else 1.0
    pairs = itertools.pairwise(_split_into_lines(runs))
    in_columns = {run for above, below in pairs if _are_stacked(above, below) for run in above + below}
    for run in sorted(runs, key=lambda run: run.start):
        band = round(run.baseline / band_height)
        nearby = [row for near in (band - 1, band, band + 1) for row in open_rows[run.direction, near][-_NEARBY_ROWS:]]
        close = [row for row in nearby if run.start - row.end < max(row.size, run.size) and row.is_level_with(run)]
        touching = [row for row in close if _is_within(row, run, _insert_gap_em(row, run, in_columns), rules)]
        if touching:
            row = min(touching, key=lambda row: abs(row.baseline - run.baseline))
            # A word that was painted late must not take its line along.
            if len(run.text) > len(row.text):
                row.index = run.index
            row.extend(run.clusters, run)
        else:
            rows.append(run)
            open_rows[run.direction, band].append(run)
    return sorted(rows, key=lambda row: row.index)


def _split_into_lines(rows: list[Row]) -> list[list[Row]]:
    """Return the sequences of rows that are painted in turn on one line."""
    lines: list[list[Row]] = []
    for row in rows:
        if lines and lines[-1][-1].is_level_with(row) and lines[-1][-1].gap_to(row) > -0.2:
            lines[-1].append(row)
        else:
            lines.append([row])
    return lines


def _are_stacked(above: list[Row], below: list[Row]) -> bool:
    """Return whether two lines are neighbours in a column, of which one may be short."""
    is_long = max(above[-1].end - above[0].start, below[-1].end - below[0].start) >= _MIN_COLUMN_EM * above[0].size
    is_under = below[0].start < above[-1].end and above[0].start < below[-1].end
    return is_long and is_under and 0.8 < (above[0].baseline - below[0].baseline) / above[0].size < 2.5


def _insert_gap_em(row: Row, run: Row, in_columns: set[Row]) -> float:
    """Return how close runs that are painted apart must be to be joined. Two long ones may be columns."""
    is_short = min(row.end - row.start, run.end - run.start) < _MIN_COLUMN_EM * run.size
    return _WORD_GAP_EM if is_short and not in_columns.issuperset((row, run)) else _TOUCHING_GAP_EM


def _is_within(row: Row, other: Row | Cluster, max_gap_em: float, rules: VerticalRules) -> bool:
    """Return whether both are on one line, this close, and in the same cell."""
    gap_em = row.gap_to(other)
    if gap_em >= max_gap_em or not row.is_level_with(other):
        return False
    return gap_em < _MIN_CELL_GAP_EM or not _is_ruled_off(row, other, rules)


def _is_ruled_off(row: Row, other: Row | Cluster, rules: VerticalRules) -> bool:
    left = min(row.end, other.end)
    right = max(row.start, other.start)
    return row.direction == 0 and rules.cross(left, right, row.baseline + row.size / 4)


def _join_cells(rows: list[Row], rules: VerticalRules) -> list[Row]:
    """Join the rows that are painted in turn on one line, as the cells of a table are, unless they form columns."""
    joined: list[Row] = []
    for _, members in itertools.groupby(_split_into_lines(rows), key=len):
        section = list(members)
        columns = [list(column) for column in zip(*section, strict=True)]
        if len(columns) > 1 and all(map(_is_running_text, columns)):
            joined += itertools.chain.from_iterable(columns)
            continue
        for first, *others in section:
            for other in others:
                if _is_ruled_off(first, other, rules):
                    on_right = other if other.start > first.start else first
                    inked = [cluster for cluster in on_right.clusters if not cluster.text.isspace()]
                    min(inked, key=lambda cluster: cluster.start).starts_cell = True
                first.extend(other.clusters, other)
            joined.append(first)
    return joined


def _fill_holes(rows: list[Row], rules: VerticalRules) -> list[Row]:
    """Move words that were painted late into their line, even where justification has set them far apart.

    They lie within the width of the line's paragraph, which the text of another column does not.
    """
    kept: list[Row] = []
    indices_by_baseline: dict[int, list[int]] = defaultdict(list)
    for row in rows:
        earlier = indices_by_baseline[round(row.baseline)]
        for index in earlier[-_NEARBY_ROWS:]:
            line = kept[index]
            neighbours = kept[max(index - 1, 0) : index + 2]
            paragraph = [other for other in neighbours if abs(other.baseline - line.baseline) < 2 * line.size]
            is_inside = any(
                other.start - row.size <= row.start and row.end <= other.end + row.size and other.gap_to(line) < 0
                for other in paragraph
            )
            is_late = index + 2 < len(kept) and row.end - row.start < _MIN_COLUMN_EM * row.size
            if is_late and is_inside and _is_within(line, row, _JUSTIFIED_GAP_EM, rules):
                line.extend(row.clusters, row)
                break
        else:
            earlier.append(len(kept))
            kept.append(row)
    return kept


def _is_running_text(column: list[Row]) -> bool:
    """Return whether rows fill a column and continue one another, which the cells of a table do not."""
    if len(column) < _MIN_COLUMN_LINES:
        return False
    width = max(row.end for row in column) - min(row.start for row in column)
    if width < _MIN_COLUMN_EM * column[0].size:
        return False
    full_rows = sum(row.end - row.start > 0.7 * width for row in column)
    first_characters = [row.text.lstrip()[0] for row in column]
    continuing_rows = sum(
        (text.isalpha() and not text.isupper()) or is_chinese_or_japanese(text) for text in first_characters
    )
    return 3 * full_rows >= 2 * len(column) and 3 * continuing_rows >= len(column)
