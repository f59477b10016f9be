"""Renders chosen objects in a part of a page, and samples the pixels inside boxes.

Shapes: N boxes, S samples of each, K colour channels, E the four edges of a box.
"""

import math

import numpy as np
import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c
from numpy.typing import NDArray

from peers.documents.pdf.bulk import Floats, Integers, call_each
from peers.documents.pdf.objects import PageObjects

SAMPLES = 12
_STEPS = (np.arange(SAMPLES) + 0.5) / SAMPLES
GRID = np.stack(np.meshgrid(_STEPS, _STEPS), axis=-1).reshape(-1, 2)
"""Points all over a box, row by row, as shares of its width and height."""
CLEAR_DIFFERENCE = 64
_MARGIN_PIXELS = 4
_MAX_PIXELS = 8_000_000
_MAX_SIDE_PIXELS = 16_000
_FLAGS = pdfium_c.FPDF_REVERSE_BYTE_ORDER | pdfium_c.FPDF_RENDER_NO_SMOOTHIMAGE

Image = NDArray[np.uint32]
"""Rows of pixels, each of which packs the bytes of red, green, blue and opacity."""
Colours = NDArray[np.int16]


class Renderer:
    """Draws the part of a page that holds some boxes as a viewer does, with only the layers that are on."""

    def __init__(self, page: pdfium.PdfPage, objects: PageObjects, boxes_NE: Floats, pixels_per_point: float) -> None:
        self._page = page
        self._objects = objects
        left, bottom, right, top = page.get_bbox()
        width, height = max(right - left, 1.0), max(top - bottom, 1.0)
        scale = min(pixels_per_point, math.sqrt(_MAX_PIXELS / (width * height)), _MAX_SIDE_PIXELS / max(width, height))
        self._page_size = (math.ceil(width * scale), math.ceil(height * scale))
        self._to_pixels = np.array([self._page_size[0] / width, -self._page_size[1] / height])
        self._page_corner = np.array([left, top])
        corners = ((boxes_NE.reshape(-1, 2) - self._page_corner) * self._to_pixels).clip(0, self._page_size)
        self._offset = corners.min(axis=0).astype(np.intp) - _MARGIN_PIXELS
        self._columns, self._rows = (corners.max(axis=0).astype(np.intp) + _MARGIN_PIXELS - self._offset).tolist()

    def render(self, indices: Integers) -> Image:
        """Draw these objects on paper, and the annotations over them."""
        return self._render_on(indices, 0xFFFFFFFF, pdfium_c.FPDFBitmap_BGRx, _FLAGS | pdfium_c.FPDF_ANNOT)

    def render_alone(self, indices: Integers) -> Image:
        """Draw these objects without paper and annotations, so that the opacity shows ink of any colour."""
        return self._render_on(indices, 0, pdfium_c.FPDFBitmap_BGRA, _FLAGS)

    def _render_on(self, indices: Integers, paper: int, pixel_format: int, flags: int) -> Image:
        addresses = self._objects.addresses_N
        is_shown = np.bincount(indices, minlength=len(addresses)) > 0
        call_each(pdfium_c.FPDFPageObj_SetIsActive, addresses.tolist(), is_shown.tolist())
        image = np.full((self._rows, self._columns), paper, np.uint32)
        bitmap = pdfium_c.FPDFBitmap_CreateEx(
            self._columns, self._rows, pixel_format, image.ctypes.data, image.strides[0]
        )
        left, top = (-self._offset).tolist()
        pdfium_c.FPDF_RenderPageBitmap(bitmap, self._page.raw, left, top, *self._page_size, 0, flags)
        pdfium_c.FPDFBitmap_Destroy(bitmap)
        return image

    def locate(self, boxes_NE: Floats, points_S2: Floats) -> Integers:
        """Return the pixel of each point in each box, for `sample`."""
        corners_N22 = (boxes_NE.reshape(-1, 2, 2) - self._page_corner) * self._to_pixels - self._offset
        left, bottom, right, top = corners_N22.reshape(-1, 4).T[..., None]
        columns_NS = (left + (right - left) * points_S2[:, 0]).astype(np.int64).clip(0, self._columns - 1)
        rows_NS = (bottom + (top - bottom) * points_S2[:, 1]).astype(np.int64).clip(0, self._rows - 1)
        return rows_NS * self._columns + columns_NS


def sample(image: Image, pixels_NS: Integers) -> Colours:
    """Return red, green, blue and opacity of each pixel."""
    return image.take(pixels_NS)[..., None].view(np.uint8).astype(np.int16)


def colour_difference(first: Colours, second: Colours) -> Colours:
    """Return the largest difference in red, green or blue."""
    differences = np.abs(first - second)
    return np.maximum(np.maximum(differences[..., 0], differences[..., 1]), differences[..., 2])
