"""Recognises Chinese, Japanese and Korean that is written from top to bottom with upright characters."""

import itertools

from peers.documents.pdf.glyphs import Cluster
from peers.documents.pdf.scripts import is_chinese_or_japanese, is_hangul

DOWNWARDS = 270
_ASCENT_EM = 0.88
"""The part of an ideograph's square that is above the baseline."""
_MIN_STACK = 3
_MAX_WIDTH_EM = 1.8
_MAX_PITCH_EM = 1.12
"""Characters in a column follow more closely than lines do, such as the rows of a table with one character each."""


def turn_vertical_text(clusters: list[Cluster]) -> None:
    """Give upright characters that stand in columns the same direction as the rotated words between them."""
    # A wider cluster is a stretch of a horizontal line, and not a short number that is set across a column.
    upright = [each for each in clusters if each.direction == 0 and each.end - each.start < _MAX_WIDTH_EM * each.size]
    east_asian = [cluster for cluster in upright if _is_east_asian(cluster)]
    stacks = _split_into_stacks(upright) if east_asian else []
    in_columns = {cluster for stack in stacks if _is_column(stack) for cluster in stack}
    if not in_columns:
        return

    vertical = set(in_columns)
    if 2 * len(in_columns) > sum(len(cluster.text) for cluster in clusters if _is_east_asian(cluster)):
        # Short lines, short readings and the characters between rotated words are too short to tell by themselves.
        in_rows = {cluster for pair in itertools.pairwise(upright) if _is_beside(*pair) for cluster in pair}
        top = max(cluster.baseline + cluster.size for cluster in in_columns)
        bottom = min(cluster.baseline - cluster.size for cluster in in_columns)
        vertical.update(cluster for cluster in east_asian if cluster not in in_rows and bottom < cluster.baseline < top)
    for cluster in vertical:
        _turn(cluster)


def _is_east_asian(cluster: Cluster) -> bool:
    return is_chinese_or_japanese(cluster.text) or is_hangul(cluster.text)


def _split_into_stacks(clusters: list[Cluster]) -> list[list[Cluster]]:
    stacks: list[list[Cluster]] = []
    for cluster in clusters:
        if stacks and _is_below(stacks[-1][-1], cluster):
            stacks[-1].append(cluster)
        else:
            stacks.append([cluster])
    return stacks


def _is_below(above: Cluster, below: Cluster) -> bool:
    drop = above.baseline - below.baseline
    return abs(below.start - above.start) < 0.7 * above.size and 0.3 * above.size < drop < 2.1 * above.size


def _is_beside(left: Cluster, right: Cluster) -> bool:
    return abs(left.baseline - right.baseline) < 0.2 * left.size and abs(right.start - left.end) < 0.4 * left.size


def _is_column(stack: list[Cluster]) -> bool:
    if sum(map(_is_east_asian, stack)) < _MIN_STACK:
        return False
    pitches = [(above.baseline - below.baseline) / above.size for above, below in itertools.pairwise(stack)]
    return 2 * sum(pitch <= _MAX_PITCH_EM for pitch in pitches) >= len(pitches)


def _turn(cluster: Cluster) -> None:
    left_edge = cluster.start
    top = cluster.baseline + _ASCENT_EM * cluster.size
    cluster.direction = DOWNWARDS
    cluster.start = -top
    cluster.end = -top + cluster.size
    cluster.baseline = left_edge + (1 - _ASCENT_EM) * cluster.size
    cluster.follows_gap = False
