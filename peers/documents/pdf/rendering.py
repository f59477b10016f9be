"""Renders a page, and samples its pixels inside boxes.

Shapes: N boxes, R rows, C columns, K colour channels, E the four edges of a box.
"""

import itertools
import math
from collections.abc import Iterable, Sequence

import numpy as np
import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c
from numpy.typing import NDArray

from peers.documents.pdf.geometry import Box
from peers.documents.pdf.glyphs import Glyph
from peers.documents.pdf.objects import PageObject

SAMPLES = 12
"""The number of rows and of columns at which a box is sampled, however large it is."""
BATCH_BOXES = 1024
"""The number of boxes to sample at once, which bounds the memory for the samples."""
_PIXELS_PER_POINT = 2.0
_MAX_PIXELS = 8_000_000
_MAX_SIDE_PIXELS = 16_000
_WHITE = 0xFFFFFFFF
_TRANSPARENT = 0
_STEPS = (np.arange(SAMPLES) + 0.5) / SAMPLES

Image = NDArray[np.uint32]
"""Rows of pixels, each of which packs the bytes of red, green, blue and opacity."""


class Renderer:
    """Draws one page, without its rotation, as a viewer does: with annotations, and only the layers that are on."""

    def __init__(self, page: pdfium.PdfPage) -> None:
        self._page = page
        self.bounds = Box(*page.get_bbox())
        """The part of the page that is not cropped."""
        width = max(self.bounds.width, 1.0)
        height = max(self.bounds.height, 1.0)
        self.scale = min(
            _PIXELS_PER_POINT, math.sqrt(_MAX_PIXELS / (width * height)), _MAX_SIDE_PIXELS / max(width, height)
        )
        self._columns = math.ceil(width * self.scale)
        self._rows = math.ceil(height * self.scale)
        self._to_pixels = np.array([self._columns / width, -self._rows / height] * 2)

    def render(self) -> Image:
        return self._render_on(_WHITE, pdfium_c.FPDFBitmap_BGRx, pdfium_c.FPDF_ANNOT)

    def render_transparent(self) -> Image:
        """Draw the page without paper and annotations, so that the opacity shows ink of any colour."""
        return self._render_on(_TRANSPARENT, pdfium_c.FPDFBitmap_BGRA, 0)

    def _render_on(self, paper: int, pixel_format: int, flags: int) -> Image:
        image = np.full((self._rows, self._columns), paper, np.uint32)
        bitmap = pdfium_c.FPDFBitmap_CreateEx(
            self._columns, self._rows, pixel_format, image.ctypes.data, image.strides[0]
        )
        flags |= pdfium_c.FPDF_REVERSE_BYTE_ORDER
        pdfium_c.FPDF_RenderPageBitmap(bitmap, self._page.raw, 0, 0, self._columns, self._rows, 0, flags)
        pdfium_c.FPDFBitmap_Destroy(bitmap)
        return image

    def new_mask(self) -> NDArray[np.uint8]:
        """Return a zero for each pixel."""
        return np.zeros((self._rows, self._columns), np.uint8)

    def pixel_edges(self, boxes: Sequence[Box]) -> NDArray[np.float64]:
        """Return the left, top, right and bottom edge of each box, in pixels from the top left of the page."""
        corner = np.array([self.bounds.left, self.bounds.top] * 2)
        edges_NE = np.array([(box.left, box.top, box.right, box.bottom) for box in boxes]).reshape(-1, 4)
        return (edges_NE - corner) * self._to_pixels

    def pixel_areas(self, boxes: Sequence[Box]) -> list[tuple[slice, slice]]:
        """Return the rows and columns of each box, as far as it is on the page."""
        limits = (self._columns, self._rows) * 2
        edges_NE = self.pixel_edges(boxes).clip(0, limits).round().astype(np.intp)
        return [(slice(top, bottom), slice(left, right)) for left, top, right, bottom in edges_NE.tolist()]

    def glyphs_in(self, boxes: list[Box], glyphs: list[Glyph]) -> set[Glyph]:
        """Return the glyphs whose centre is in one of the boxes."""
        if not boxes or not glyphs:
            return set()
        mask = self.new_mask()
        for area in self.pixel_areas(boxes):
            mask[area] = 1
        edges = self.pixel_edges([glyph.ink for glyph in glyphs])
        centres = (edges[:, :2] + edges[:, 2:]) / 2
        columns, rows = centres.clip(0, (mask.shape[1] - 1, mask.shape[0] - 1)).astype(int).T
        return set(itertools.compress(glyphs, mask[rows, columns].tolist()))

    def sample(self, image: Image, edges_NE: NDArray[np.float64]) -> NDArray[np.int16]:
        """Return the colours on a grid in each box, with shape NRCK. Beyond the page they are white."""
        return self._sample_bytes(image, edges_NE, _WHITE)[..., :3].astype(np.int16)

    def sample_opacity(self, image: Image, edges_NE: NDArray[np.float64]) -> NDArray[np.int16]:
        """Return the opacity of a transparent rendering on the same grid, with shape NRC."""
        return self._sample_bytes(image, edges_NE, _TRANSPARENT)[..., 3].astype(np.int16)

    def _sample_bytes(self, image: Image, edges_NE: NDArray[np.float64], beyond_page: int) -> NDArray[np.uint8]:
        left_N, top_N, right_N, bottom_N = edges_NE.T
        columns_NC = np.floor(left_N[:, None] + (right_N - left_N)[:, None] * _STEPS)
        rows_NR = np.floor(top_N[:, None] + (bottom_N - top_N)[:, None] * _STEPS)
        nearest_columns_NC = columns_NC.clip(0, self._columns - 1).astype(np.intp)
        nearest_rows_NR = rows_NR.clip(0, self._rows - 1).astype(np.intp)
        pixels_NRC = image.take(nearest_rows_NR[:, :, None] * self._columns + nearest_columns_NC[:, None, :])
        is_outside_NRC = (rows_NR != nearest_rows_NR)[:, :, None] | (columns_NC != nearest_columns_NC)[:, None, :]
        pixels_NRC[is_outside_NRC] = beyond_page
        return pixels_NRC.view(np.uint8).reshape(-1, SAMPLES, SAMPLES, 4)


def colour_difference(first_NRCK: NDArray[np.int16], second_NRCK: NDArray[np.int16]) -> NDArray[np.int16]:
    """Return the largest difference in any channel, with shape NRC."""
    red_NRC, green_NRC, blue_NRC = np.moveaxis(np.abs(first_NRCK - second_NRCK), -1, 0)
    return np.maximum(np.maximum(red_NRC, green_NRC), blue_NRC)


def show(objects: Iterable[PageObject]) -> None:
    for item in objects:
        pdfium_c.FPDFPageObj_SetIsActive(item.handle, True)
        if item.copies:
            show(item.copies)


def hide(objects: Iterable[PageObject]) -> None:
    for item in objects:
        pdfium_c.FPDFPageObj_SetIsActive(item.handle, False)
        if item.copies:
            hide(item.copies)
