"""Spells out the rows of a page as lines of text: with spaces, superscripts and accents, and in reading order."""

import itertools
import re
import unicodedata
from dataclasses import dataclass

from peers.documents.notation import with_plain_fractions
from peers.documents.pdf import bidi
from peers.documents.pdf.glyphs import Cluster
from peers.documents.pdf.rows import Row
from peers.documents.pdf.scripts import has_right_to_left, has_shaped_script
from peers.documents.pdf.spaces import with_spaces
from peers.documents.pdf.superscripts import main_size_and_baseline, mark_scripts

_COPY_OFFSET_EM = 0.12
_MIN_OVERTYPED_LETTERS = 4
_CONTEXT_ROWS = 2
_MAX_PITCH_EM = 2.0
_SPACING_ACCENTS = dict(
    zip("`´ˆ˜¯˘˙¨˚˝ˇ¸˛", "\u0300\u0301\u0302\u0303\u0304\u0306\u0307\u0308\u030a\u030b\u030c\u0327\u0328", strict=True)  # noqa: RUF001
)
_KASHIDA = re.compile("(?<=[\u0620-\u063f\u0641-\u065f\u066e-\u06d3])\u0640{1,99}(?=[\u0620-\u063f\u0641-\u06d3])")
"""The stroke that stretches an Arabic word to justify a line."""
_USED_SOFT_HYPHEN = re.compile("(?:\xad[-\u2010\xad]|[-\u2010]\xad)$")
_UNUSED_SOFT_HYPHEN = re.compile("\xad(?!$)")


@dataclass(eq=False, slots=True)
class Line:
    """A line's text and its place, in the coordinates of its clusters."""

    text: str
    direction: int
    start: float
    end: float
    baseline: float
    size: float
    reads_from_right: bool = False
    ends_with_space: bool = False
    """Whether the file has a space after the last word."""
    is_artifact: bool = False
    is_overtyped: bool = False

    @property
    def width(self) -> float:
        return self.end - self.start


def make_lines(rows: list[Row]) -> list[Line]:
    if not has_right_to_left("".join([cluster.text for row in rows for cluster in row.clusters])):
        return [_make_line(row, context_reads_from_right=False) for row in rows]

    # The direction belongs to the paragraph, so a line with many Latin letters is judged with its neighbours.
    surpluses: list[int] = []
    for row in rows:
        left_letters, right_letters = bidi.count_directions([cluster.text for cluster in row.clusters])
        surpluses.append(right_letters - left_letters)
    page_surplus = sum(surpluses)
    lines: list[Line] = []
    for index, row in enumerate(rows):
        nearby = range(max(index - _CONTEXT_ROWS, 0), min(index + _CONTEXT_ROWS + 1, len(rows)))
        context = [other for other in nearby if _is_near(row, rows[other], abs(other - index))]
        surplus = sum(surpluses[other] for other in context) if len(context) > 1 else page_surplus
        lines.append(_make_line(row, context_reads_from_right=surplus > 0))
    return lines


def _is_near(row: Row, other: Row, rows_apart: int) -> bool:
    return abs(row.baseline - other.baseline) <= _MAX_PITCH_EM * row.size * rows_apart


def _make_line(row: Row, context_reads_from_right: bool) -> Line:
    clusters = row.clusters
    inked = [cluster for cluster in clusters if not cluster.text.isspace()]
    if len(inked) > 1:
        clusters = _combine_accents(_without_copies(sorted(clusters, key=lambda cluster: cluster.position)))
        inked = [cluster for cluster in clusters if not cluster.text.isspace()]
    size, baseline = main_size_and_baseline(inked) if len(inked) > 1 else (inked[0].size, inked[0].baseline)
    pieces = with_spaces(mark_scripts(clusters)) if len(inked) > 1 else [inked[0].text]

    has_both_directions = has_right_to_left("".join(pieces))
    reads_from_right = False
    if has_both_directions or context_reads_from_right:
        reads_from_right = bidi.reads_from_right(pieces, context_reads_from_right)
    if reads_from_right:
        pieces = bidi.order_from_right(pieces)
    elif has_both_directions:
        pieces = bidi.order_from_left(pieces)

    text = "".join(pieces).strip()
    text = _KASHIDA.sub("", text) if has_both_directions else text
    if "\xad" in text:
        # Browsers paint a soft hyphen as nothing, and add a hyphen where they divide the word at it.
        text = _UNUSED_SOFT_HYPHEN.sub("", _USED_SOFT_HYPHEN.sub("\xad", text))
    last = clusters[0] if reads_from_right else clusters[-1]
    return Line(
        with_plain_fractions(text),
        row.direction,
        inked[0].start,
        max([cluster.end for cluster in inked]),
        baseline,
        round(size, 1),
        reads_from_right=reads_from_right,
        ends_with_space=last.text.isspace(),
        is_artifact=all(cluster.is_artifact for cluster in inked),
        is_overtyped=sum(itertools.starmap(_are_overtyped, itertools.pairwise(inked))) >= _MIN_OVERTYPED_LETTERS,
    )


def _are_overtyped(left: Cluster, right: Cluster) -> bool:
    if right.start >= (left.start + left.end) / 2 or left.size != right.size:
        return False
    letters = left.text + right.text
    return (
        abs(left.baseline - right.baseline) < 0.3 * left.size and letters.isalnum() and not has_shaped_script(letters)
    )


def _without_copies(clusters: list[Cluster]) -> list[Cluster]:
    """Drop the letters that are painted again in nearly the same place, for fake bold or a shadow."""
    kept: list[Cluster] = []
    for cluster in clusters:
        reach = min(_COPY_OFFSET_EM * cluster.size, 0.6 * (cluster.end - cluster.start))
        for earlier in kept[-2:]:
            if earlier.text == cluster.text and abs(cluster.start - earlier.start) <= reach:
                is_same_height = abs(cluster.baseline - earlier.baseline) < 2 * _COPY_OFFSET_EM * cluster.size
                if is_same_height and earlier.size == cluster.size:
                    break
        else:
            kept.append(cluster)
    return kept


def _combine_accents(clusters: list[Cluster]) -> list[Cluster]:
    """Join each accent that is painted over a letter, as TeX does it, with that letter."""
    kept: list[Cluster] = []
    for index, cluster in enumerate(clusters):
        if cluster.text in _SPACING_ACCENTS:
            centre = (cluster.start + cluster.end) / 2
            neighbours = kept[-1:] + clusters[index + 1 : index + 2]
            below = [letter for letter in neighbours if letter.text.isalpha() and letter.start < centre < letter.end]
            letters = [letter for letter in below if letter.text not in _SPACING_ACCENTS]
            if letters:
                dotted = letters[-1].text.replace("\u0131", "i")
                letters[-1].text = unicodedata.normalize("NFC", dotted + _SPACING_ACCENTS[cluster.text])
                letters[-1].follows_gap = False
                continue
        kept.append(cluster)
    return kept
