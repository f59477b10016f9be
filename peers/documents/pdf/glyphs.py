"""Gathers the characters of a page into *clusters*: pieces of text that keep their inner order.

Most of a page is plain: simple letters that follow each other in one style. Such a stretch becomes one cluster with its
spaces, so the later steps take their time for each line and not for each letter. Any other glyph is a cluster by
itself. From here on, positions are relative to the direction of writing, so rotated text needs no special cases.

Shapes: N characters, T text objects, P pairs of neighbouring characters that are not spaces.
"""

import itertools
import re
from dataclasses import dataclass

import numpy as np

from peers.documents.pdf.bulk import Floats, Integers, Mask, has_neighbour
from peers.documents.pdf.characters import SPACE, Characters, decode
from peers.documents.pdf.fonts import UNKNOWN
from peers.documents.pdf.geometry import find_overlaps, projected
from peers.documents.pdf.objects import PageObjects
from peers.documents.pdf.rules import VerticalRules
from peers.documents.pdf.scripts import has_right_to_left, is_mark

_SIMPLE = re.compile(
    "[ -_a-~\xa1-\xa7\xa9-\xac\xae\xb0-\xb3\xb5-\xb7\xb9-\u02af\u0370-\u0482\u048a-\u058f\u1e00-\u1fff\u2010-\u2027"
    "\u2030-\u205e\u20a0-\u20bf\u2100-\u257f\u3001-\u3029\u3041-\u3096\u30a0-\u30ff\u4e00-\u9fff\uac00-\ud7a3\uff01-\uff9f]+"
)
"""The characters that are neither accents nor shaped, and that are read from left to right."""
_IS_SIMPLE = np.zeros(0x10000, np.bool_)
for _match in _SIMPLE.finditer("".join(map(chr, range(0x10000)))):
    _IS_SIMPLE[_match.start() : _match.end()] = True
_FIRST_IDEOGRAPH = 0x2E80
_MAX_KERNING_EM = 0.1
_MIN_ADVANCE_EM = 0.1
_SPACE_EM = (0.15, 0.9)
_TOLERANCE = 0.05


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
    owner: int = 0
    """The number of its first text object."""
    starts_cell: bool = False
    """Whether a line of a table is on its left."""

    @property
    def position(self) -> float:
        """A point by which to order clusters."""
        half_width = (self.end - self.start) / 2
        if has_right_to_left(self.text):
            return self.start + half_width  # Both letters of lam-alef may have the same origin.
        return self.start + min(half_width, 0.15 * self.size)  # The ink may overhang the next cluster.


def gather_glyphs(characters: Characters, objects: PageObjects, is_free_T: Mask, rules: VerticalRules) -> list[Cluster]:
    """Return the clusters in the order of painting. `is_free_T` marks the objects that no other text overlaps."""
    owners_N, codes_N, cells_NE = characters.owners_N, characters.codes_N, characters.cells_NE
    is_artifact_T = np.array([marks.is_artifact for marks in objects.marks_T])
    start_N, end_N = projected(cells_NE, characters.directions_T[owners_N])
    # The letters of a ligature have the same place.
    is_joined_N = np.zeros(len(codes_N), np.bool_)
    same = np.flatnonzero((start_N[1:] == start_N[:-1]) & (owners_N[1:] == owners_N[:-1])) + 1
    is_joined_N[same] = (cells_NE[same] == cells_NE[same - 1]).all(axis=1) & (codes_N[same] != ord(UNKNOWN))

    is_simple_N = _IS_SIMPLE.take(codes_N, mode="clip")
    gaps = np.zeros(0, np.int64)
    if not has_right_to_left(decode(codes_N[~is_simple_N])):  # Otherwise the order is found letter by letter.
        is_regular_T = (characters.directions_T % 90 == 0) & ~characters.is_mirrored_T & ~objects.has_actual_text_T
        is_simple_N &= (is_free_T & is_regular_T)[owners_N]
        gaps = _join_plain_text(characters, is_artifact_T, start_N, end_N, is_simple_N, is_joined_N, rules)
    firsts = np.flatnonzero(~is_joined_N)
    page_text = decode(np.insert(codes_N, gaps, SPACE))
    offsets = [*(firsts + gaps.searchsorted(firsts)).tolist(), len(page_text)]
    texts = [page_text[start:end] for start, end in itertools.pairwise(offsets)]

    owners = owners_N[firsts]
    directions = characters.directions_T[owners]
    origins = characters.read_origins(firsts)
    starts, baselines = projected(origins, directions)[0], projected(origins, directions + 90)[0]
    # The upright box around a slanted glyph is larger than the glyph, but has the same centre.
    ends = np.where(directions % 90, start_N[firsts] + end_N[firsts] - starts, np.maximum.reduceat(end_N, firsts))
    is_before_origin = characters.is_mirrored_T[owners] | [len(text) == 1 and is_mark(text) for text in texts]
    starts = np.where(is_before_origin, start_N[firsts], starts)
    places = (directions, starts, np.maximum(starts, ends), baselines, characters.sizes_T[owners])
    columns = (*places, characters.follows_gap_N[firsts], is_artifact_T[owners], owners)
    return list(map(Cluster, texts, *(column.tolist() for column in columns), strict=True))


def _join_plain_text(
    characters: Characters,
    is_artifact_T: Mask,
    start_N: Floats,
    end_N: Floats,
    is_simple_N: Mask,
    is_joined_N: Mask,
    rules: VerticalRules,
) -> Integers:
    """Mark the characters that continue the one before them, and return those of them that need a space in front.

    Only clear cases are joined. All others are left to `rows` and `spaces`, which see the whole line.
    """
    inked = np.flatnonzero(characters.codes_N != SPACE)
    left_P, right_P = inked[:-1], inked[1:]
    owners = characters.owners_N[inked]
    sizes_P = characters.sizes_T[owners[1:]]
    baselines_T = projected(characters.origins_TE, characters.directions_T + 90)[0]
    # Each of these is the same throughout an object, so they are compared only where objects meet.
    styles_T = np.stack([baselines_T, characters.sizes_T, characters.directions_T, is_artifact_T], axis=1)
    meetings = np.flatnonzero(owners[1:] != owners[:-1])
    is_alike_P = np.ones(len(left_P), np.bool_)
    is_alike_P[meetings] = (abs(styles_T[owners[meetings]] - styles_T[owners[meetings + 1]]) < _TOLERANCE).all(axis=1)

    # An accent needs its letter by itself, and so does a letter that is painted twice.
    advances_P = (start_N[right_P] - start_N[left_P] > _MIN_ADVANCE_EM * sizes_P) | is_joined_N[right_P]
    is_apart_P = ~is_simple_N[left_P] | ~is_simple_N[right_P] | (is_alike_P & ~advances_P)
    is_alike_P &= ~(is_apart_P | has_neighbour(is_apart_P))

    gaps_em_P = (start_N[right_P] - end_N[left_P]) / sizes_P
    spaces_P = right_P - left_P - 1
    follows_gap_P = characters.follows_gap_N[right_P]
    is_tight_P = (spaces_P == 0) & ~follows_gap_P & (gaps_em_P < _MAX_KERNING_EM)
    is_word_gap_P = is_alike_P & (_SPACE_EM[0] < gaps_em_P) & (gaps_em_P < _SPACE_EM[1])
    # Single letters may be a word that is spaced out, but dots are the leaders of a table of contents.
    is_word_gap_P &= has_neighbour(is_tight_P) | (characters.codes_N[left_P] == ord("."))
    if len(rules.boxes):
        pairs = np.flatnonzero(is_word_gap_P)
        heights = baselines_T[owners[pairs]] + sizes_P[pairs] / 4
        gaps = np.stack([end_N[left_P[pairs]], heights, start_N[right_P[pairs]], heights], axis=1)
        is_word_gap_P[pairs[find_overlaps(gaps, rules.boxes)[0]]] = False
    has_space_P = is_word_gap_P & (spaces_P == 1) & is_simple_N[right_P - 1]
    # The gaps between ideographs are no spaces.
    is_alphabetic_P = np.maximum(characters.codes_N[left_P], characters.codes_N[right_P]) < _FIRST_IDEOGRAPH
    needs_space_P = is_word_gap_P & (spaces_P == 0) & follows_gap_P & is_alphabetic_P

    is_joined_N[right_P] |= (is_alike_P & is_tight_P) | has_space_P | needs_space_P
    is_joined_N[right_P[has_space_P] - 1] = True
    return right_P[needs_space_P]
