"""Finds the annotations that hide text without being drawn, and those that show text of their own."""

import ctypes
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c

from peers.documents.limits import RefusedError
from peers.documents.pdf.geometry import Box

MAX_PAGE_ANNOTATIONS = 10_000
_EMPTY_STRING_BYTES = 2
_NOT_SHOWN = pdfium_c.FPDF_ANNOT_FLAG_HIDDEN | pdfium_c.FPDF_ANNOT_FLAG_NOVIEW
_ICONS = (pdfium_c.FPDF_ANNOT_TEXT, pdfium_c.FPDF_ANNOT_FILEATTACHMENT)
_MAX_ICON_PT = 40
_MAX_FRAME_PT = 4
_NEED_APPEARANCE = (
    pdfium_c.FPDF_ANNOT_FREETEXT,
    pdfium_c.FPDF_ANNOT_LINE,
    pdfium_c.FPDF_ANNOT_POLYGON,
    pdfium_c.FPDF_ANNOT_POLYLINE,
    pdfium_c.FPDF_ANNOT_STAMP,
    pdfium_c.FPDF_ANNOT_WIDGET,
)
"""PDFium draws these only from an appearance stream, while other viewers also draw them from their properties."""


@dataclass
class Annotations:
    covers: list[Box] = field(default_factory=list[Box])
    """Areas that are marked for redaction, or that a viewer fills although PDFium does not."""
    possible_covers: list[Box] = field(default_factory=list[Box])
    """Areas in which a viewer may draw something that PDFium does not."""
    drawn: list[Box] = field(default_factory=list[Box])
    with_text: int = 0


def read_annotations(page: pdfium.PdfPage, redacted_lines: Callable[[int], list[Box]]) -> Annotations:
    """Return what matters about a page's annotations, and prepare them for rendering, without the icons of notes."""
    count = pdfium_c.FPDFPage_GetAnnotCount(page.raw)
    if count > MAX_PAGE_ANNOTATIONS:
        cause = f"one of its pages has more than {MAX_PAGE_ANNOTATIONS:,} annotations"
        raise RefusedError(f"{cause}: print it to a new PDF")
    annotations = Annotations()
    for index in range(count):
        handle = pdfium_c.FPDFPage_GetAnnot(page.raw, index)
        if pdfium_c.FPDFAnnot_GetSubtype(handle) == pdfium_c.FPDF_ANNOT_REDACT:
            annotations.covers += redacted_lines(index) or [_rectangle(handle)]
        elif handle:
            _add(handle, annotations)
        pdfium_c.FPDFPage_CloseAnnot(handle)
    return annotations


def _add(handle: Any, annotations: Annotations) -> None:
    subtype = pdfium_c.FPDFAnnot_GetSubtype(handle)
    if pdfium_c.FPDFAnnot_GetFlags(handle) & _NOT_SHOWN:
        return
    if subtype == pdfium_c.FPDF_ANNOT_LINK:
        if _border_width_pt(handle) > _MAX_FRAME_PT:
            annotations.possible_covers.append(_rectangle(handle))
        if not pdfium_c.FPDFAnnot_HasKey(handle, b"AP"):
            return
    if _is_icon_or_popup(handle, subtype):
        pdfium_c.FPDFAnnot_SetFlags(handle, pdfium_c.FPDF_ANNOT_FLAG_HIDDEN)
        return

    rectangle = _rectangle(handle)
    annotations.drawn.append(rectangle)
    if subtype in _NEED_APPEARANCE and not pdfium_c.FPDFAnnot_HasKey(handle, b"AP"):
        has_interior = subtype == pdfium_c.FPDF_ANNOT_POLYGON and pdfium_c.FPDFAnnot_HasKey(handle, b"IC")
        has_background = subtype == pdfium_c.FPDF_ANNOT_FREETEXT and pdfium_c.FPDFAnnot_HasKey(handle, b"C")
        if has_interior or has_background:
            annotations.covers.append(rectangle)
        elif subtype != pdfium_c.FPDF_ANNOT_WIDGET or pdfium_c.FPDFAnnot_HasKey(handle, b"MK"):
            annotations.possible_covers.append(rectangle)

    if subtype == pdfium_c.FPDF_ANNOT_FREETEXT:
        annotations.with_text += _has_string(handle, b"Contents")
    elif subtype == pdfium_c.FPDF_ANNOT_WIDGET:
        annotations.with_text += _has_string(handle, b"V")
        # PDFium draws form fields only for an interactive viewer, so this takes their subtype away.
        pdfium_c.FPDFAnnot_SetStringValue(handle, b"Subtype", (ctypes.c_ushort * 1)())


def _is_icon_or_popup(handle: Any, subtype: int) -> bool:
    """Return whether an annotation only happens to lie on text. A note with a large picture of its own is a cover."""
    if subtype not in _ICONS:
        return subtype == pdfium_c.FPDF_ANNOT_POPUP
    left, bottom, right, top = _rectangle(handle)
    is_small = max(right - left, top - bottom) <= _MAX_ICON_PT
    return is_small or not pdfium_c.FPDFAnnot_HasKey(handle, b"AP")


def _border_width_pt(handle: Any) -> float:
    horizontal_radius, vertical_radius, width = (ctypes.c_float() for _ in range(3))
    pdfium_c.FPDFAnnot_GetBorder(handle, horizontal_radius, vertical_radius, width)
    return width.value


def _has_string(handle: Any, key: bytes) -> bool:
    if pdfium_c.FPDFAnnot_GetValueType(handle, key) != pdfium_c.FPDF_OBJECT_STRING:
        return False
    return pdfium_c.FPDFAnnot_GetStringValue(handle, key, None, 0) > _EMPTY_STRING_BYTES


def _rectangle(handle: Any) -> Box:
    rectangle = pdfium_c.FS_RECTF()
    pdfium_c.FPDFAnnot_GetRect(handle, rectangle)
    left, right = sorted((rectangle.left, rectangle.right))
    bottom, top = sorted((rectangle.bottom, rectangle.top))
    return left, bottom, right, top
