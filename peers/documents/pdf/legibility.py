"""Finds the letters that leave ink, but that a reader may still be unable to make out.

`ink.py` looks at overlapping texts one by one, and accepts any shape. Here, each letter is drawn by itself and compared
with the finished page. A *blotted* letter is a patch of one colour there, as under a much larger letter, within a thick
outline, or in a font of bars. An *obscured* letter has lost some of its shape or most of its contrast.

Shapes: N glyphs, R rows, C columns, K colour channels, E the four edges of a box.
"""

import itertools
from collections import defaultdict
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from peers.documents.pdf.geometry import Box
from peers.documents.pdf.glyphs import Glyph, Style
from peers.documents.pdf.ink import CLEAR_DIFFERENCE, NOISE_DIFFERENCE, separate_overlapping
from peers.documents.pdf.objects import PageObject, PageObjects
from peers.documents.pdf.rendering import BATCH_BOXES, Image, Renderer, colour_difference, hide, show
from peers.documents.pdf.words import find_shadowed, split_words

_MIN_LOST_SHARE = 0.12
"""An underline takes less of a letter than this, and a line through its middle usually more."""
_MOSTLY_LOST_SHARE = 0.6
_MIN_OBSCURED_LETTERS = 3
"""The rules of tables and charts often cross one or two letters of a word."""
_MAX_CLIPPED_SHARE = 0.25
_FLAT_DIFFERENCE = 12
_OPAQUE = 230
_MIN_BLOT_PIXELS = 5.0
_MIN_BLOT_EM = 0.3
"""Smaller or narrower letters are plain strokes or dots in ordinary fonts too, such as the Arabic alef and zero."""
_STROKE_LETTERS = frozenset("Il1i\u0131\u0399\u0406")
"""These are plain strokes that very heavy fonts make wider still."""
_MIN_COMPARED_LETTERS = 5
_MIN_SHAPE_VARIETY = 0.2
"""The mean difference between a font's letters and their average shape, relative to the amount of ink."""

_Shape = NDArray[np.float64]


@dataclass
class Legibility:
    illegible: set[Glyph]
    """The glyphs of the words that are mostly blotted."""
    is_uncertain: bool
    """Whether a reader may be unable to make out some of the other words."""


@dataclass
class _Findings:
    blotted: set[Glyph] = field(default_factory=set[Glyph])
    lost_shares: dict[Glyph, float] = field(default_factory=dict[Glyph, float])
    """How much of each obscured letter cannot be seen."""
    shapes: dict[tuple[Style, str], _Shape] = field(default_factory=dict[tuple[Style, str], _Shape])
    """The ink within the box of each different letter, with shape RC."""


@dataclass
class _Renderings:
    """Three views of a group of texts that do not overlap."""

    page: Image
    without_group: Image
    group_alone: Image


def judge_legibility(
    renderer: Renderer, background: Image, objects: PageObjects, texts: set[PageObject], glyphs: list[Glyph]
) -> Legibility:
    """Judge glyphs that leave ink.

    Args:
        background: the page without `texts`, which must still be hidden from the renderer.
        texts: includes those that are not visible themselves, because a large white letter can cover others.
    """
    if not glyphs:
        return Legibility(set(), is_uncertain=False)
    findings = _examine_letters(renderer, background, objects, texts, glyphs)
    illegible: set[Glyph] = set()
    if findings.blotted:
        for word in split_words(glyphs):
            blotted_count = sum(glyph in findings.blotted for glyph in word)
            if 2 * blotted_count > sum(map(_has_inner_shape, word)):
                illegible.update(word)

    kept = [glyph for glyph in glyphs if glyph.text.isalnum() and glyph not in illegible]
    # A substitute for a font that is not embedded may draw the same sign for all letters that it lacks.
    embedded_styles = {glyph.style for glyph in kept if glyph.style.font.is_embedded}
    is_uncertain = (
        not findings.blotted <= illegible
        or _has_obscured_passage(kept, findings.lost_shares)
        or not embedded_styles.isdisjoint(_find_uniform_styles(findings))
    )
    return Legibility(illegible, is_uncertain)


def _examine_letters(
    renderer: Renderer, background: Image, objects: PageObjects, texts: set[PageObject], glyphs: list[Glyph]
) -> _Findings:
    findings = _Findings()
    drawings = [*objects.pictures, *objects.shapes]
    groups = separate_overlapping(renderer, glyphs)
    show(texts)
    page = renderer.render()
    hide(texts)

    for group in groups:
        owners = {glyph.owner for glyph in group}
        other_owners = texts - owners
        show(other_owners)
        without_group = renderer.render() if other_owners else background
        hide(other_owners)
        renderings = _Renderings(page, without_group, _render_alone(renderer, owners, drawings))

        letters = [glyph for glyph in group if glyph.text.isalnum()]
        for start in range(0, len(letters), BATCH_BOXES):
            _examine_batch(renderer, renderings, letters[start : start + BATCH_BOXES], findings)
    return findings


def _render_alone(renderer: Renderer, texts: set[PageObject], drawings: list[PageObject]) -> Image:
    hide(drawings)
    show(texts)
    image = renderer.render_transparent()
    hide(texts)
    show(drawings)
    return image


def _examine_batch(renderer: Renderer, renderings: _Renderings, letters: list[Glyph], findings: _Findings) -> None:
    edges_NE = renderer.pixel_edges([glyph.ink for glyph in letters])
    opacity_NRC = renderer.sample_opacity(renderings.group_alone, edges_NE)
    seen_NRCK = renderer.sample(renderings.page, edges_NE)
    behind_NRCK = renderer.sample(renderings.without_group, edges_NE)
    own_NRCK = renderer.sample(renderings.group_alone, edges_NE)
    contrast_NRC = colour_difference(seen_NRCK, behind_NRCK)

    lost_N = _lost_shares(own_NRCK, opacity_NRC, contrast_NRC)
    # A clipped letter is incomplete even when it is drawn alone.
    empty_rows_N = 1 - opacity_NRC.any(axis=2).mean(axis=1)
    for index in np.flatnonzero(empty_rows_N >= _MAX_CLIPPED_SHARE):
        if _is_clipped(letters[index], renderer.bounds):
            lost_N[index] = max(lost_N[index], empty_rows_N[index])
    for index in np.flatnonzero(lost_N >= _MIN_LOST_SHARE):
        findings.lost_shares[letters[index]] = float(lost_N[index])

    # The outermost pixels of a bar are blurred. Those of an "L" may be all that it has, so the inside must be its own.
    inner_edges_NE = edges_NE + np.array([1, 1, -1, -1])
    is_bar_N = renderer.sample_opacity(renderings.group_alone, inner_edges_NE).min(axis=(1, 2)) >= _OPAQUE
    is_bar_N[is_bar_N] = _is_flat(renderer.sample(renderings.page, inner_edges_NE[is_bar_N]))
    sides_N2 = edges_NE[:, 2:] - edges_NE[:, :2]
    is_blotted_N = (is_bar_N | _is_flat(seen_NRCK)) & (sides_N2.min(axis=1) >= _MIN_BLOT_PIXELS)
    findings.blotted.update(filter(_has_inner_shape, itertools.compress(letters, is_blotted_N.tolist())))

    for index in np.flatnonzero(sides_N2.max(axis=1) >= _MIN_BLOT_PIXELS):
        key = (letters[index].style, letters[index].text)
        if key not in findings.shapes and contrast_NRC[index].any():
            findings.shapes[key] = contrast_NRC[index] / contrast_NRC[index].max()


def _lost_shares(
    own_NRCK: NDArray[np.int16], opacity_NRC: NDArray[np.int16], contrast_NRC: NDArray[np.int16]
) -> NDArray[np.float64]:
    """Return the share of each letter's ink that does not stand out on the page."""
    is_ink_NRC = opacity_NRC > opacity_NRC.max(axis=(1, 2), keepdims=True) // 2
    peak_N = contrast_NRC.max(axis=(1, 2))
    is_lost_NRC = is_ink_NRC & (contrast_NRC <= np.maximum(peak_N // 8, NOISE_DIFFERENCE)[:, None, None])
    lost_N = is_lost_NRC.sum(axis=(1, 2)) / np.maximum(is_ink_NRC.sum(axis=(1, 2)), 1)

    # A halo or a shadow in another colour may be meant to merge with the background.
    for index in np.flatnonzero(lost_N >= _MIN_LOST_SHARE):
        if np.ptp(own_NRCK[index][is_ink_NRC[index]], axis=0).max() >= CLEAR_DIFFERENCE:
            lost_N[index] = 0
    # Pale print is pale on white paper too, unlike print under a translucent box.
    for index in np.flatnonzero(peak_N < CLEAR_DIFFERENCE):
        contrast_on_white_RC = (255 - own_NRCK[index].min(axis=-1)) * (opacity_NRC[index] / 255)
        if contrast_on_white_RC.max() >= 2 * CLEAR_DIFFERENCE:
            lost_N[index] = 1
    return lost_N


def _is_flat(colours_NRCK: NDArray[np.int16]) -> NDArray[np.bool_]:
    return colour_difference(colours_NRCK, colours_NRCK[:, :1, :1]).max(axis=(1, 2)) <= _FLAT_DIFFERENCE


def _is_clipped(glyph: Glyph, page: Box) -> bool:
    needed_area = (1 - _MAX_CLIPPED_SHARE) * glyph.ink.area
    return any(clip.shared_area(glyph.ink) < needed_area for clip in (page, *glyph.owner.clip_boxes()))


def _has_inner_shape(glyph: Glyph) -> bool:
    """Return whether a glyph is a letter or digit that no ordinary font draws as a filled rectangle."""
    is_large = min(glyph.ink.width, glyph.ink.height) >= _MIN_BLOT_EM * glyph.style.size
    return is_large and glyph.text.isalnum() and glyph.text not in _STROKE_LETTERS


def _has_obscured_passage(letters: list[Glyph], lost_shares: dict[Glyph, float]) -> bool:
    """Return whether one letter is mostly lost, or most of a few neighbouring letters are obscured."""
    obscured = lost_shares.keys() & letters
    obscured -= find_shadowed(obscured, letters)
    if not obscured:
        return False
    if any(lost_shares[glyph] >= _MOSTLY_LOST_SHARE and _has_inner_shape(glyph) for glyph in obscured):
        return True
    window = np.ones(2 * _MIN_OBSCURED_LETTERS - 1)
    return bool(np.convolve([glyph in obscured for glyph in letters], window).max() >= _MIN_OBSCURED_LETTERS)


def _find_uniform_styles(findings: _Findings) -> set[Style]:
    """Return the styles whose font draws all letters alike, such as with a dot, a dash or a cross."""
    shapes_by_style: dict[Style, list[_Shape]] = defaultdict(list)
    for (style, _), shape_RC in findings.shapes.items():
        shapes_by_style[style].append(shape_RC)

    uniform: set[Style] = set()
    for style, shapes in shapes_by_style.items():
        shapes_NRC = np.array(shapes)
        mean_RC = shapes_NRC.mean(axis=0)
        variety = np.abs(shapes_NRC - mean_RC).mean() / mean_RC.mean()
        if len(shapes) >= _MIN_COMPARED_LETTERS and variety < _MIN_SHAPE_VARIETY:
            uniform.add(style)
    return uniform
