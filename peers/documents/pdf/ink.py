"""Measures how much of each glyph its reader sees, by comparing renderings with it, without it and of it alone.

One comparison covers every way of hiding text: boxes, pictures, other text, annotations, colours, opacity and layers.

Shapes: N glyphs, S samples of each, K colour channels, E the four edges of a box.
"""

from typing import NamedTuple

import numpy as np

from peers.documents.colours import Colour, is_visible_on
from peers.documents.pdf.bulk import Floats, Mask
from peers.documents.pdf.rendering import CLEAR_DIFFERENCE, GRID, SAMPLES, Image, Renderer, colour_difference, sample

_MIN_BOX_PT = 1.5
"""PDFium moves glyphs to whole pixels, so a thin one may be drawn beside its box."""
_BLUR_PT = 0.5
_MIN_BLOT_PT = 2.5
_NOISE_DIFFERENCE = 3
_FLAT_DIFFERENCE = 12
_OPAQUE = 230
_MIN_MEAN_OPACITY = 10
_INNER_STEP = 7
_MIN_CLIPPED_SHARE = 0.25
_FAINT_SHARE = 0.5
"""Print under a translucent box counts as this much lost."""


class Renderings(NamedTuple):
    """Three views of a group of texts that do not overlap."""

    page: Image
    without_group: Image
    group_alone: Image


def measure_ink(renderer: Renderer, views: Renderings, boxes_NE: Floats, is_clipped_N: Mask) -> tuple[Floats, Mask]:
    """Return the share of each glyph's ink that does not stand out, and whether the glyph is a patch of one colour."""
    sides_N2 = boxes_NE[:, 2:] - boxes_NE[:, :2]
    padding_N2 = np.maximum(_MIN_BOX_PT - sides_N2, 0) / 2
    pixels_NS = renderer.locate(boxes_NE + np.hstack([-padding_N2, padding_N2]), GRID)
    seen_NSK, behind_NSK, own_NSK = (sample(image, pixels_NS) for image in views)
    contrast_NS = colour_difference(seen_NSK, behind_NSK)
    peak_N = contrast_NS.max(axis=1)
    opacity_NS = own_NSK[..., 3]
    is_ink_NS = opacity_NS > opacity_NS.max(axis=1, keepdims=True) // 2
    is_lost_NS = is_ink_NS & (contrast_NS <= np.maximum(peak_N // 8, _NOISE_DIFFERENCE)[:, None])
    lost_N = is_lost_NS.sum(axis=1) / np.maximum(is_ink_NS.sum(axis=1), 1)

    # A halo or a shadow in another colour may be meant to merge with the background.
    for index in np.flatnonzero((lost_N > 0) & (peak_N >= CLEAR_DIFFERENCE)):
        if np.ptp(own_NSK[index, is_ink_NS[index], :3], axis=0).max() >= CLEAR_DIFFERENCE:
            lost_N[index] = 0
    lost_N[peak_N <= _NOISE_DIFFERENCE] = 1
    for index in np.flatnonzero((peak_N > _NOISE_DIFFERENCE) & (peak_N < CLEAR_DIFFERENCE)):
        point = (index, contrast_NS[index].argmax())
        if not is_visible_on(*(Colour.from_bytes(*view[point][:3].tolist()) for view in (seen_NSK, behind_NSK))):
            lost_N[index] = 1
        # Pale print is pale on white paper too, unlike print under a translucent box.
        elif (255 - own_NSK[point][:3].min()) * (opacity_NS[point] / 255) >= 2 * CLEAR_DIFFERENCE:
            lost_N[index] = max(lost_N[index], _FAINT_SHARE)

    # A clipped letter is incomplete even when it is drawn alone.
    has_ink_NRC = opacity_NS.reshape(-1, SAMPLES, SAMPLES) > 0
    missing_N = 1 - np.minimum(has_ink_NRC.any(axis=1).mean(axis=1), has_ink_NRC.any(axis=2).mean(axis=1))
    missing_N[opacity_NS.mean(axis=1) < _MIN_MEAN_OPACITY] = 1  # A slanted sliver crosses all rows and columns.
    is_cut_N = is_clipped_N & (missing_N >= _MIN_CLIPPED_SHARE) & (sides_N2.min(axis=1) >= _MIN_BOX_PT)
    lost_N = np.maximum(lost_N, missing_N * is_cut_N)

    # The outermost pixels of a bar are blurred. Those of an "L" may be all that it has, so the inside must be its own.
    inner_NS = renderer.locate(boxes_NE + _BLUR_PT * np.array([1, 1, -1, -1]), GRID[::_INNER_STEP])
    inside_NSK = sample(views.page, inner_NS)
    is_flat_N = colour_difference(inside_NSK, inside_NSK[:, :1]).max(axis=1) <= _FLAT_DIFFERENCE
    is_filled_N = sample(views.group_alone, inner_NS)[..., 3].min(axis=1) >= _OPAQUE
    return lost_N, is_flat_N & is_filled_N & (sides_N2.min(axis=1) >= _MIN_BLOT_PT)
