"""Combines glyphs to *clusters*: the smallest pieces of text that keep their inner order, such as a letter with marks.

From here on, positions are relative to the direction of writing, so rotated and vertical text needs no special cases.
"""

import itertools
import math
import unicodedata
from collections import Counter
from dataclasses import dataclass

from peers.documents.pdf.fonts import plain_characters
from peers.documents.pdf.glyphs import UNKNOWN, Glyph
from peers.documents.pdf.indic import flag_early_vowel
from peers.documents.pdf.scripts import has_right_to_left, has_shaped_script, is_mark

_MAX_SKEW_DEGREES = 4
"""Each line of an OCR layer has its own slant."""
_MAX_CLUSTER_CHARACTERS = 12
_MAX_LIGATURE_CHARACTERS = 3
_MARK_REACH_EM = 1.5
_MARK_NEIGHBOURS = 4


@dataclass(eq=False, slots=True)
class Cluster:
    text: str
    direction: int
    """The direction of the line, in degrees counterclockwise from left-to-right."""
    start: float
    """Where the cluster begins along the line. In right-to-left text, too, this is its left edge."""
    end: float
    baseline: float
    """The position across the line, which is lower for later lines."""
    size: float
    follows_gap: bool = False
    is_artifact: bool = False
    starts_cell: bool = False
    """Whether a line of a table is on its left."""

    @property
    def position(self) -> float:
        """A point by which to order clusters."""
        half_width = (self.end - self.start) / 2
        if has_right_to_left(self.text):
            return self.start + half_width  # Both letters of lam-alef may have the same origin.
        return self.start + min(half_width, 0.15 * self.size)  # The ink may overhang the next cluster.


def make_clusters(glyphs: list[Glyph]) -> list[Cluster]:
    """Return the clusters of the visible glyphs, in the order of painting."""
    clusters: list[Cluster] = []
    for actual_text, members in itertools.groupby(glyphs, key=lambda glyph: glyph.owner.marks.actual_text):
        span = list(members)
        visible = [glyph for glyph in span if glyph.is_visible]
        text = None if actual_text is None else plain_characters(actual_text.text)
        if text is not None and _describes(text, span, visible):
            clusters.append(_merge(text, [_place(glyph) for glyph in visible]))
        else:
            for glyph in visible:
                cluster = _place(glyph)
                cluster.text = flag_early_vowel(cluster.text)
                clusters.append(cluster)
    return _attach_marks([cluster for cluster in clusters if cluster.text])


def _describes(actual_text: str, span: list[Glyph], visible: list[Glyph]) -> bool:
    """Return whether ActualText only spells what is seen. It may also keep what was replaced or covered."""
    is_long = len(actual_text) > _MAX_CLUSTER_CHARACTERS
    if not visible or 2 * len(visible) < len(span) or (is_long and len(visible) < len(span)):
        return False
    if len(actual_text) > _MAX_CLUSTER_CHARACTERS * len(span):
        return False
    drawn = "".join(glyph.text for glyph in visible)
    if UNKNOWN in drawn or (has_shaped_script(drawn) and has_shaped_script(actual_text)):
        return True
    drawn_letters = _letters(drawn)
    actual_letters = _letters(actual_text)
    if all(glyph.is_blank for glyph in visible):
        return not actual_letters
    if max(len(drawn_letters), len(actual_letters)) <= _MAX_LIGATURE_CHARACTERS:
        return bool(actual_letters) or not drawn_letters
    return drawn_letters == actual_letters


def _letters(text: str) -> list[str]:
    return sorted(filter(str.isalnum, unicodedata.normalize("NFKD", text).casefold()))


def _place(glyph: Glyph) -> Cluster:
    style = glyph.style
    cell = glyph.cell
    direction = style.angle
    right_angle = round(direction / 90) * 90
    if abs(direction - right_angle) <= _MAX_SKEW_DEGREES:
        direction = right_angle % 360

    if direction == 0:
        origin, baseline, near, far = glyph.x, glyph.y, cell.left, cell.right
    else:
        cosine, sine = math.cos(math.radians(direction)), math.sin(math.radians(direction))
        origin = glyph.x * cosine + glyph.y * sine
        baseline = glyph.y * cosine - glyph.x * sine
        centre = (cell.left + cell.right) / 2 * cosine + (cell.bottom + cell.top) / 2 * sine
        half_length = (cell.width * abs(cosine) + cell.height * abs(sine)) / 2
        if direction % 90:  # The upright box around a slanted glyph is larger than the glyph.
            half_length = abs(centre - origin)
        near, far = centre - half_length, centre + half_length

    is_before_origin = style.is_mirrored or (len(glyph.text) == 1 and is_mark(glyph.text))
    start = near if is_before_origin else origin
    end = max(start, far)
    return Cluster(
        glyph.text, direction, start, end, baseline, style.size, glyph.follows_gap, glyph.owner.marks.is_artifact
    )


def _merge(text: str, parts: list[Cluster]) -> Cluster:
    """Return one cluster with the given text, where the first line of the parts is."""
    first_line = [part for part in parts if abs(part.baseline - parts[0].baseline) < parts[0].size] or parts
    letters = [part for part in first_line if part.text and not is_mark(part.text[0])] or first_line
    widest = max(letters, key=lambda part: part.end - part.start)
    start = min(part.start for part in first_line)
    end = max(part.end for part in first_line)
    return Cluster(
        text, widest.direction, start, end, widest.baseline, widest.size, parts[0].follows_gap, widest.is_artifact
    )


def _attach_marks(clusters: list[Cluster]) -> list[Cluster]:
    """Append each combining mark to the cluster of its letter."""
    bases: list[Cluster] = []
    marks_of_base: Counter[Cluster] = Counter()
    for index, cluster in enumerate(clusters):
        base = None
        if is_mark(cluster.text[0]):
            # Right-to-left text is painted from the left, so a mark may come before or after its letter.
            if has_right_to_left(cluster.text):
                nearby = clusters[max(index - _MARK_NEIGHBOURS, 0) : index + _MARK_NEIGHBOURS + 1]
            else:
                nearby = bases[-1:]
            base = _nearest_letter(cluster, nearby)
        if base is None or marks_of_base[base] > _MAX_CLUSTER_CHARACTERS:
            bases.append(cluster)
            continue
        marks_of_base[base] += 1
        if not base.text.endswith(cluster.text):  # Fake bold paints a mark twice.
            base.text += cluster.text
        if not has_right_to_left(cluster.text):
            base.end = max(base.end, cluster.end)
    return bases


def _nearest_letter(mark: Cluster, candidates: list[Cluster]) -> Cluster | None:
    centre = (mark.start + mark.end) / 2

    def distance(letter: Cluster) -> float:
        return max(letter.start - centre, centre - letter.end)

    reach = _MARK_REACH_EM * mark.size
    letters = [
        letter
        for letter in candidates
        if not is_mark(letter.text[0])
        and not letter.text.isspace()
        and distance(letter) < reach
        and abs(letter.baseline - mark.baseline) < mark.size
    ]
    return min(letters, key=distance, default=None)
