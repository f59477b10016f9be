"""Recognises superscripts, subscripts and small fractions, so that "10" with a raised "6" does not become "106"."""

import statistics
from collections.abc import Iterator

from peers.documents.notation import fraction, subscript, superscript
from peers.documents.pdf.glyphs import Cluster
from peers.documents.pdf.scripts import has_right_to_left
from peers.documents.pdf.spaces import with_spaces
from peers.documents.pdf.vertical import DOWNWARDS

_MAX_SCRIPT_RATIO = 0.92
_MIN_RAISE_EM = 0.15
_MIN_DROP_EM = 0.06
_MIN_FULL_SIZE_SHIFT_EM = 0.22
"""A digit that is as large as its neighbour must be shifted further to count."""
_ATTACHED_EM = 0.15
_PHRASE_GAP_EM = 0.9
"""Text beyond such a gap may be another cell, with a size and baseline of its own."""
_SIGNS = "+-\u2212"


def main_size_and_baseline(clusters: list[Cluster]) -> tuple[float, float]:
    """Return the size and baseline of a line's ordinary text, which its superscripts may outnumber."""
    counts: dict[float, int] = {}
    for cluster in clusters:
        counts[cluster.size] = counts.get(cluster.size, 0) + len(cluster.text)
    most = max(counts.values())
    size = max(size for size, count in counts.items() if 4 * count >= most)
    baselines = [cluster.baseline for cluster in clusters if cluster.size == size for _ in cluster.text]
    return size, statistics.median_low(baselines)


def mark_scripts(clusters: list[Cluster]) -> list[Cluster]:
    """Replace each sequence of raised or lowered clusters by one cluster in the notation for plain text."""
    if len({cluster.baseline for cluster in clusters}) == 1:
        return clusters
    return [cluster for phrase in _phrases(clusters) for cluster in _mark_phrase(phrase)]


def _phrases(clusters: list[Cluster]) -> Iterator[list[Cluster]]:
    first = 0
    for index in range(1, len(clusters)):
        if clusters[index].start - clusters[index - 1].end > _PHRASE_GAP_EM * clusters[index].size:
            yield clusters[first:index]
            first = index
    yield clusters[first:]


def _mark_phrase(clusters: list[Cluster]) -> list[Cluster]:
    inked = [cluster for cluster in clusters if not cluster.text.isspace()]
    if not inked:
        return clusters
    size, _ = main_size_and_baseline(inked)
    # The reference is the last ordinary cluster, and not the whole line, which is slanted in a scan.
    reference = next((cluster for cluster in inked if cluster.size > _MAX_SCRIPT_RATIO * size), inked[0])
    marked: list[Cluster] = []
    run: list[Cluster] = []
    for cluster in clusters:
        if cluster.text.isspace():
            (run or marked).append(cluster)
        elif _is_script(cluster, reference, run):
            run.append(cluster)
        else:
            if run:
                marked += _spell(run, reference, marked[-1] if marked else None)
                run = []
            marked.append(cluster)
            if cluster.size > _MAX_SCRIPT_RATIO * size and any(map(str.isalnum, cluster.text)):
                reference = cluster
    if run:
        marked += _spell(run, reference, marked[-1] if marked else None)
    return marked


def _is_script(cluster: Cluster, reference: Cluster, run: list[Cluster]) -> bool:
    shift_em = (cluster.baseline - reference.baseline) / reference.size
    if cluster.size <= _MAX_SCRIPT_RATIO * reference.size:
        return not -_MIN_DROP_EM < shift_em < _MIN_RAISE_EM
    is_attached = cluster.start - (run[-1] if run else reference).end < _ATTACHED_EM * reference.size
    is_number = cluster.text.lstrip(_SIGNS).isdigit() or (cluster.text in _SIGNS and shift_em > 0)
    is_number = is_number and cluster.direction != DOWNWARDS  # A digit is centred in a vertical column.
    return is_attached and is_number and abs(shift_em) > _MIN_FULL_SIZE_SHIFT_EM


def _spell(run: list[Cluster], reference: Cluster, previous: Cluster | None) -> list[Cluster]:
    """Return one cluster for a sequence of scripts, followed by the spaces that end the sequence."""
    inked = [cluster for cluster in run if not cluster.text.isspace()]
    text = "".join(cluster.text for cluster in inked)
    # Bullets are often small and raised.
    if has_right_to_left(text) or not any(character.isalnum() or character in _SIGNS for character in text):
        return run

    is_attached = previous is not None and run[0].start - previous.end < _ATTACHED_EM * reference.size
    before = previous.text[-1] if previous is not None and is_attached else " "
    raised = [cluster for cluster in inked if cluster.baseline > reference.baseline]
    lowered = [cluster for cluster in inked if cluster.baseline <= reference.baseline]
    upper = "".join(with_spaces(raised))
    lower = "".join(with_spaces(lowered))
    if raised and lowered and _is_fraction(raised, lowered, before):
        text = (" " if before.isdigit() else "") + fraction(upper, lower)
    else:
        text = subscript(lower) + superscript(upper, before)
    end = max(cluster.end for cluster in inked)
    spelt = Cluster(text, reference.direction, run[0].start, end, reference.baseline, reference.size)
    return [spelt, *run[run.index(inked[-1]) + 1 :]]


def _is_fraction(raised: list[Cluster], lowered: list[Cluster], before: str) -> bool:
    """Return whether one text is centred over the other, and they are not the indices of a variable or a bracket."""
    offset = (raised[0].start + raised[-1].end - lowered[0].start - lowered[-1].end) / 2
    has_base = before[-1].isalpha() or before[-1] in ")]}∑∏∫"
    return abs(offset) < 0.1 * raised[0].size and not has_base
