"""Spells out the rows of a page as lines of text: with spaces, superscripts and accents, and in reading order."""

import itertools
import re
import statistics
import unicodedata
from collections import Counter
from dataclasses import dataclass

from peers.data.documents.notation import fraction, subscript, superscript
from peers.data.documents.pdf import bidi
from peers.data.documents.pdf.clusters import Cluster
from peers.data.documents.pdf.rows import Row
from peers.data.documents.pdf.scripts import has_right_to_left, has_shaped_script, is_chinese_or_japanese, is_unspaced

_SPACE_EM = 0.15
_IDEOGRAPH_SPACE_EM = 0.9
"""Justification and readings push ideographs apart, where no space is meant."""
_CELL_GAP_EM = 1.8
_MAX_TRACKING_EM = 0.5
_MAX_SCRIPT_RATIO = 0.92
_MIN_RAISE_EM, _MIN_DROP_EM = 0.15, 0.08
_COPY_OFFSET_EM = 0.12
_SPACING_ACCENTS = dict(
    zip("`´ˆ˜¯˘˙¨˚˝ˇ¸˛", "\u0300\u0301\u0302\u0303\u0304\u0306\u0307\u0308\u030a\u030b\u030c\u0327\u0328", strict=True)  # noqa: RUF001
)
_KASHIDA = re.compile("(?<=[\u0620-\u063f\u0641-\u065f\u066e-\u06d3])\u0640{1,99}(?=[\u0620-\u063f\u0641-\u06d3])")
"""The stroke that stretches an Arabic word to justify a line."""
_REPEATED_SPACES = re.compile(" {2,}")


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

    @property
    def width(self) -> float:
        return self.end - self.start


def make_lines(rows: list[Row]) -> list[Line]:
    page_reads_from_right = False
    if any(has_right_to_left(row.text) for row in rows):
        left_letters, right_letters = bidi.count_directions([cluster.text for row in rows for cluster in row.clusters])
        page_reads_from_right = right_letters > left_letters
    return [_make_line(row, page_reads_from_right) for row in rows]


def _make_line(row: Row, page_reads_from_right: bool) -> Line:
    clusters = _without_copies(sorted(row.clusters, key=lambda cluster: cluster.position))
    clusters = _combine_accents(clusters)
    inked = [cluster for cluster in clusters if not cluster.text.isspace()]
    size, baseline = _main_size_and_baseline(inked)
    pieces = _with_spaces(_mark_scripts(clusters, size, baseline))

    has_both_directions = has_right_to_left(row.text)
    reads_from_right = False
    if has_both_directions or page_reads_from_right:
        reads_from_right = bidi.reads_from_right(pieces, page_reads_from_right)
    if reads_from_right:
        pieces = bidi.order_from_right(pieces)
    elif has_both_directions:
        pieces = bidi.order_from_left(pieces)

    text = _REPEATED_SPACES.sub(" ", _KASHIDA.sub("", "".join(pieces))).strip()
    last = clusters[0] if reads_from_right else clusters[-1]
    end = max(cluster.end for cluster in inked)
    is_artifact = all(cluster.is_artifact for cluster in inked)
    return Line(
        text, row.direction, inked[0].start, end, baseline, size, reads_from_right, last.text.isspace(), is_artifact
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


def _main_size_and_baseline(clusters: list[Cluster]) -> tuple[float, float]:
    """Return the size and baseline of a line's ordinary text, which its superscripts may outnumber."""
    counts = Counter(round(cluster.size, 1) for cluster in clusters)
    most = max(counts.values())
    size = max(size for size, count in counts.items() if 4 * count >= most)
    return size, statistics.median_low(cluster.baseline for cluster in clusters if round(cluster.size, 1) == size)


def _mark_scripts(clusters: list[Cluster], size: float, baseline: float) -> list[Cluster]:
    """Replace each sequence of raised or lowered clusters by one cluster in the notation for plain text."""

    def is_script(cluster: Cluster) -> bool:
        if cluster.size > _MAX_SCRIPT_RATIO * size or cluster.text.isspace():
            return False
        return not -_MIN_DROP_EM * size < cluster.baseline - baseline < _MIN_RAISE_EM * size

    marked: list[Cluster] = []
    for is_small, members in itertools.groupby(clusters, key=is_script):
        run = list(members)
        # Bullets are often small and raised, and an OCR program guesses the size of each word anew.
        if not is_small or not any(cluster.text.isalnum() or cluster.text in "+-\u2212" for cluster in run):
            marked += run
            continue
        raised = [cluster for cluster in run if cluster.baseline > baseline]
        lowered = [cluster for cluster in run if cluster.baseline < baseline]
        before = marked[-1].text if marked and run[0].start - marked[-1].end < _SPACE_EM * size else " "
        upper, lower = "".join(_with_spaces(raised)), "".join(_with_spaces(lowered))
        if has_right_to_left(upper + lower):
            marked += run
            continue
        if raised and lowered and _is_fraction(raised, lowered, before):
            text = (" " if before.isdigit() else "") + fraction(upper, lower)
        else:
            text = subscript(lower) + superscript(upper, before)
        end = max(cluster.end for cluster in run)
        marked.append(Cluster(text, run[0].direction, run[0].start, end, baseline, size))
    return marked


def _is_fraction(raised: list[Cluster], lowered: list[Cluster], before: str) -> bool:
    """Return whether one text is centred over the other, and they are not the indices of a variable or a bracket."""
    offset = (raised[0].start + raised[-1].end - lowered[0].start - lowered[-1].end) / 2
    has_base = before[-1].isalpha() or before[-1] in ")]}∑∏∫"
    return abs(offset) < 0.1 * raised[0].size and not has_base


def _with_spaces(clusters: list[Cluster]) -> list[str]:
    """Return the texts of clusters from left to right, with a space or a tab wherever a word or a cell ends."""
    tracking = _tracking(clusters)
    pieces: list[str] = []
    previous: Cluster | None = None
    space: Cluster | None = None
    end = 0.0
    for cluster in clusters:
        if cluster.text.isspace():
            space = space or cluster
            continue
        if previous is not None:
            size = max(previous.size, cluster.size)
            gap = (cluster.start - end) / size
            # Programs also use a space without width, to stand for characters that have no glyph.
            has_space = space is not None and cluster.start - space.start > 0.05 * size
            if gap > _CELL_GAP_EM:
                pieces.append("\t")
            elif space is not None and has_space:
                pieces.append(space.text[0])
            elif _is_word_gap(previous, cluster, gap - tracking):
                pieces.append(" ")
        end = cluster.end if previous is None else max(end, cluster.end)
        pieces.append(cluster.text)
        previous = cluster
        space = None
    return pieces


def _is_word_gap(left: Cluster, right: Cluster, gap_em: float) -> bool:
    if gap_em < 0.03:
        return False
    if is_chinese_or_japanese(left.text) and is_chinese_or_japanese(right.text):
        return gap_em > _IDEOGRAPH_SPACE_EM
    if is_unspaced(left.text) or is_unspaced(right.text):
        # Word processors put up to a quarter of an em between ideographs and Latin letters.
        is_ideograph = is_chinese_or_japanese(left.text) or is_chinese_or_japanese(right.text)
        return gap_em > (0.4 if is_ideograph else 0.2)
    # PDFium knows the advance of each glyph, so it also finds the space that an italic "f" overhangs.
    return gap_em > _SPACE_EM or (right.follows_gap and not has_shaped_script(left.text + right.text))


def _tracking(clusters: list[Cluster]) -> float:
    """Return the gap in ems that a line with spaced-out letters has between all of them."""
    gaps = [
        (right.start - left.end) / right.size
        for left, right in itertools.pairwise(clusters)
        if left.text.isalpha() and right.text.isalpha()
    ]
    if len(gaps) < 4:
        return 0.0
    usual = statistics.median_low(gaps)
    # Single letters with ordinary spaces, as in "a b c d e", have no wider gaps and no spaces of their own.
    has_words = max(gaps) > usual + _SPACE_EM or any(cluster.text.isspace() for cluster in clusters)
    return usual if 0 < usual < _MAX_TRACKING_EM and (has_words or usual < 0.2) else 0.0
