"""Removes the column of numbers beside the lines of a bill, a transcript or a manuscript."""

import itertools
import re
import statistics
from collections import Counter
from dataclasses import replace
from typing import NamedTuple

from peers.documents.pdf.glyphs import Cluster

_LEADING_NUMBER = re.compile(r"\d{1,5}(?= |$)")
_STEPS = (1, 2, 5, 10)
_MIN_NUMBERS = 3
_YEARS = range(1400, 2100)
_PITCH_EM = (0.8, 3.0)
_WORD_GAP_EM = 0.15
_MIN_PROSE_EM = 10
_LINES_PER_CROSSING = 8
"""A running head or a title may reach into the margin of the numbers, but not many lines do."""

_Run = list[Cluster]


class _Number(NamedTuple):
    value: int
    place: Cluster
    run: int
    rest: _Run
    """What follows the number in its run."""


def without_line_numbers(runs: list[_Run]) -> list[_Run]:
    """Return runs of clusters, each of which lies on one line, without the numbers that only count lines."""
    numbers = [number for index, run in enumerate(runs) if (number := _leading_number(run, index))]
    columns: list[list[_Number]] = []
    for number in sorted(numbers, key=lambda number: (number.place.direction, number.place.end)):
        first = columns[-1][0].place if columns else None
        if first is None or first.direction != number.place.direction or first.end <= number.place.start:
            columns.append([])
        columns[-1].append(number)

    for column in columns:
        step, counting = _find_counting(column)
        if len(counting) >= _MIN_NUMBERS and step in _STEPS and counting[0].value not in _YEARS:
            rests = {number.run: number.rest for number in counting}
            others = [rests.get(index, run) for index, run in enumerate(runs)]
            if _counts_lines(counting, step, others):
                runs = others
    return runs


def _leading_number(run: _Run, index: int) -> _Number | None:
    first = next((position for position, cluster in enumerate(run) if not cluster.text.isspace()), 0)
    place, last = run[first], first
    if not place.text[0].isdecimal():
        return None
    for cluster in run[first + 1 :]:
        if " " in place.text or cluster.text.isspace() or cluster.start - place.end > _WORD_GAP_EM * place.size:
            break
        place = replace(place, text=place.text + cluster.text, end=cluster.end)
        last += 1
    digits = _LEADING_NUMBER.match(place.text)
    if digits is None:
        return None
    rest = run[last + 1 :]
    if digits.end() < len(place.text):
        # The number shares a cluster with its line, so the width of each is estimated.
        width = min((place.end - place.start) / len(place.text), place.size / 2)
        skipped = digits.end() + len(" ")
        rest.insert(0, replace(place, text=place.text[skipped:], start=place.start + width * skipped))
        place = replace(place, end=place.start + width * digits.end())
    return _Number(int(digits[0]), place, index, rest)


def _find_counting(column: list[_Number]) -> tuple[int, list[_Number]]:
    """Return the usual step from one number to the next below it, and the numbers that follow this step."""
    pairs = list(itertools.pairwise(sorted(column, key=lambda number: -number.place.baseline)))
    steps = Counter(below.value - above.value for above, below in pairs)
    step = max(steps, key=lambda step: steps[step], default=0)
    counting = {each.run: each for pair in pairs if pair[1].value - pair[0].value == step for each in pair}
    return step, list(counting.values())


def _counts_lines(numbers: list[_Number], step: int, runs: list[_Run]) -> bool:
    """Return whether numbers stand in a margin beside prose, unlike those of a table, a list or footnotes."""
    places = [number.place for number in numbers]
    left, right = min(place.start for place in places), min(place.end for place in places)
    top, bottom = places[0].baseline + _PITCH_EM[1] * places[0].size, places[-1].baseline - places[-1].size
    inked = ([cluster for cluster in run if not cluster.text.isspace()] for run in runs)
    lines = [line for line in inked if line and line[0].direction == places[0].direction]
    beside = [line for line in lines if bottom < line[0].baseline < top]
    crossing = [line for line in lines if line[0].start < right and left < line[-1].end]
    if 2 * len(beside) <= len(lines) or any(bottom < line[0].baseline < top for line in crossing):
        return False
    size = statistics.median(line[0].size for line in beside)
    pitch = statistics.median(above.baseline - below.baseline for above, below in itertools.pairwise(places)) / step
    widths = [line[-1].end - line[0].start for line in beside]
    is_prose = 2 * sum(width for width in widths if width >= _MIN_PROSE_EM * size) > sum(widths)
    is_in_margin = _LINES_PER_CROSSING * len(crossing) <= len(beside)
    return is_prose and is_in_margin and _PITCH_EM[0] < pitch / size < _PITCH_EM[1]
