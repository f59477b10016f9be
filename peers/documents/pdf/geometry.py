"""Rectangles on a page, in points, with the y axis pointing up.

Shapes: N and M boxes, E their left, bottom, right and top edge, A the six numbers of an affine transformation.
"""

import numpy as np

from peers.documents.pdf.bulk import Floats, Integers, Mask

Box = tuple[float, float, float, float]

_BAND_BOXES = 128
_COSINES = np.cos(np.radians(np.arange(360))).round(12)
_OUTWARDS = np.array([-1, -1, 1, 1])


def centres(boxes_NE: Floats) -> Floats:
    """Return the centre of each box, as a box without extent."""
    return np.tile((boxes_NE[:, :2] + boxes_NE[:, 2:]) / 2, 2)


def areas(boxes_NE: Floats) -> Floats:
    return (boxes_NE[:, 2] - boxes_NE[:, 0]) * (boxes_NE[:, 3] - boxes_NE[:, 1])


def cropped(boxes_NE: Floats, outer_NE: Floats) -> Floats:
    return boxes_NE.clip(outer_NE[..., [0, 1, 0, 1]], outer_NE[..., [2, 3, 2, 3]])


def transformed(boxes_NE: Floats, matrices_NA: Floats) -> Floats:
    """Return the upright box around each box after its transformation."""
    a, b, c, d, e, f = matrices_NA.T
    corners_x, corners_y = boxes_NE.T[[0, 0, 2, 2]], boxes_NE.T[[1, 3, 1, 3]]
    x = a * corners_x + c * corners_y + e
    y = b * corners_x + d * corners_y + f
    return np.stack([x.min(axis=0), y.min(axis=0), x.max(axis=0), y.max(axis=0)], axis=1)


def projected(boxes_NE: Floats, directions_N: Integers) -> Floats:
    """Return where the boxes begin and where they end along a direction, which is in degrees counterclockwise."""
    cosine, sine = _COSINES[directions_N % 360], _COSINES[(directions_N - 90) % 360]
    left, bottom, right, top = boxes_NE.T
    middle = ((left + right) * cosine + (bottom + top) * sine) / 2
    reach = ((right - left) * np.abs(cosine) + (top - bottom) * np.abs(sine)) / 2
    return np.array([middle - reach, middle + reach])


def are_inside(boxes_NE: Floats, outer_NE: Floats) -> Mask:
    return (boxes_NE * _OUTWARDS - outer_NE * _OUTWARDS).max(axis=1) <= 0


def are_centred_in(boxes_NE: Floats, others_ME: Floats) -> Mask:
    """Return for each box whether its centre is in any of the others."""
    return np.bincount(find_overlaps(centres(boxes_NE), others_ME)[0], minlength=len(boxes_NE)) > 0


def find_overlaps(boxes_NE: Floats, others_ME: Floats) -> Integers:
    """Return two rows, which hold the index of the box and that of the other box for each overlap."""
    pairs = [np.zeros((2, 0), np.int64)]
    # Boxes at a similar height are compared only with the others at that height, so the time is nearly linear.
    from_bottom_N = boxes_NE[:, 1].argsort()
    for start in range(0, len(boxes_NE) if len(others_ME) else 0, _BAND_BOXES):
        band = from_bottom_N[start : start + _BAND_BOXES]
        left, bottom, right, top = boxes_NE[band].T[:, :, None]
        near = np.flatnonzero((others_ME[:, 3] > bottom.min()) & (others_ME[:, 1] < top.max()))
        other_left, other_bottom, other_right, other_top = others_ME[near].T.copy()
        overlaps = (left < other_right) & (other_left < right) & (bottom < other_top) & (other_bottom < top)
        rows, columns = np.divmod(np.flatnonzero(overlaps), max(len(near), 1))
        pairs.append(np.stack([band[rows], near[columns]]))
    return np.hstack(pairs)
