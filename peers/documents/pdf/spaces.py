"""Finds where the words and cells of a line end. Many PDFs have no spaces, and only leave gaps."""

import itertools
import statistics

from peers.documents.pdf.glyphs import Cluster
from peers.documents.pdf.scripts import has_right_to_left, has_shaped_script, is_chinese_or_japanese, is_unspaced

_SPACE_EM = 0.15
_TOUCHING_EM = 0.02
_IDEOGRAPH_SPACE_EM = 0.9
"""Justification and readings push ideographs apart, where no space is meant."""
_CELL_GAP_EM = 1.8
_MAX_TRACKING_EM = 0.5
_MAX_STRETCH_EM = 0.5
_KASHIDA = "\u0640"


def with_spaces(clusters: list[Cluster]) -> list[str]:
    """Return the texts of clusters from left to right, with a space or a tab wherever a word or a cell ends."""
    tracking = _tracking(clusters)
    is_stretched = _has_stretched_words(clusters)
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
            has_space = has_space and not _is_stray(space, previous, gap)
            is_stretch = is_stretched and gap < _MAX_STRETCH_EM and "\u0620" <= cluster.text[0] <= "\u06ff"
            if gap > _CELL_GAP_EM or cluster.starts_cell:
                pieces.append("\t")
            elif space is not None and has_space:
                pieces.append(space.text[0])
            elif _is_word_gap(previous, cluster, gap - tracking) and not is_stretch:
                pieces.append(" ")
        end = cluster.end if previous is None else max(end, cluster.end)
        pieces.append(cluster.text)
        previous = cluster
        space = None
    return pieces


def _is_stray(space: Cluster | None, previous: Cluster, gap_em: float) -> bool:
    """Return whether a space is painted on a letter that touches the next one, as happens in forms."""
    if space is None or abs(gap_em) > _TOUCHING_EM:
        return False
    # The ink of these may reach across a real space.
    may_overhang = previous.text.endswith("f") or has_shaped_script(previous.text) or has_right_to_left(previous.text)
    return not may_overhang and space.start < previous.end


def _is_word_gap(left: Cluster, right: Cluster, gap_em: float) -> bool:
    if gap_em < 0.03:
        return False
    before = left.text[-1]
    if is_chinese_or_japanese(before) and is_chinese_or_japanese(right.text):
        return gap_em > _IDEOGRAPH_SPACE_EM
    if is_unspaced(before) or is_unspaced(right.text):
        # Word processors put up to a quarter of an em between ideographs and Latin letters.
        is_ideograph = is_chinese_or_japanese(before) or is_chinese_or_japanese(right.text)
        return gap_em > (0.4 if is_ideograph else 0.2)
    # PDFium knows the advance of each glyph, so it also finds the space that an italic "f" overhangs.
    return gap_em > _SPACE_EM or (right.follows_gap and not has_shaped_script(left.text + right.text))


def _has_stretched_words(clusters: list[Cluster]) -> bool:
    """Return whether a line has spaces of its own for most gaps, so that the other gaps are inside words."""
    if _KASHIDA not in [cluster.text for cluster in clusters]:
        return False
    spaces = sum(cluster.text.isspace() for cluster in clusters)
    bare_gaps = sum(
        right.start - left.end > _SPACE_EM * right.size and not left.text.isspace() and not right.text.isspace()
        for left, right in itertools.pairwise(clusters)
    )
    return spaces > bare_gaps


def _tracking(clusters: list[Cluster]) -> float:
    """Return the gap in ems that a line with spaced-out letters has between all of them."""
    gaps = [
        (right.start - left.end) / right.size
        for left, right in itertools.pairwise(clusters)
        if left.text.isalpha() and right.text.isalpha()
    ]
    # Letters that are joined in one cluster have no gaps.
    if len(gaps) < max(4, sum(len(cluster.text) - 1 for cluster in clusters if cluster.text.isascii())):
        return 0.0
    usual = statistics.median_low(gaps)
    # Single letters with ordinary spaces, as in "a b c d e", have no wider gaps and no spaces of their own.
    has_words = max(gaps) > usual + _SPACE_EM or any(cluster.text.isspace() for cluster in clusters)
    return usual if 0 < usual < _MAX_TRACKING_EM and (has_words or usual < 0.2) else 0.0
