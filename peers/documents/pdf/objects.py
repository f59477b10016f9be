"""Lists what a page draws: text objects with their marked content, pictures, and other shapes.

Shapes: N objects, T text objects, E the four edges of a box, A the six numbers of an affine transformation.
"""

import ctypes
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c
from pypdf.generic import TextStringObject, create_string_object

from peers.documents.pdf.bulk import Floats, Integers, call_each, read_each, untyped
from peers.documents.pdf.geometry import transformed

_MAX_NAME_BYTES = 256


@dataclass(eq=False, slots=True)
class ActualText:
    """The characters that a sequence of glyphs stands for. All text objects of the sequence share one instance."""

    text: str


class Marks(NamedTuple):
    """What the marked content around an object says about it."""

    actual_text: ActualText | None = None
    is_artifact: bool = False
    """Whether it is declared to be no part of the document's content, as a running head is."""
    is_optional: bool = False
    """Whether it belongs to a layer, which can be switched off."""


_NO_MARKS = Marks()


class Form(NamedTuple):
    """A group of objects with coordinates of its own, or the page itself."""

    to_page: pdfium.PdfMatrix
    nesting: tuple[tuple[int, int], ...] = ()
    """For this form and each one around it: its address, and the number of the form that holds it."""


class PageObjects:
    """The objects of a page in the order of painting, including those inside forms.

    ActualText is moved from the loaded page to `marks_T`. PDFium would otherwise put it in place of the glyphs, and
    so lose their positions, which tell whether they are visible and where words end.
    """

    def __init__(self, page: pdfium.PdfPage) -> None:
        self.forms = [Form(pdfium.PdfMatrix())]
        self._known_marks: dict[int, Marks] = {}
        self._rows: list[int] = []
        count = pdfium_c.FPDFPage_CountObjects(page.raw)
        self._add(call_each(pdfium_c.FPDFPage_GetObject, page.raw, range(count)), 0)
        self.addresses_N, self.kinds_N, self.forms_N = np.array(self._rows, np.int64).reshape(-1, 3).T
        self.texts_T = np.flatnonzero(self.kinds_N == pdfium_c.FPDF_PAGEOBJ_TEXT)
        self.pictures = np.flatnonzero(self.kinds_N == pdfium_c.FPDF_PAGEOBJ_IMAGE)
        self.drawings = np.flatnonzero(self.kinds_N != pdfium_c.FPDF_PAGEOBJ_TEXT)
        self.text_addresses_T: list[int] = self.addresses_N[self.texts_T].tolist()
        self.to_page = np.array([form.to_page.get() for form in self.forms])
        """The transformation of each form."""
        self.marks_T = self._read_text_marks()
        self.has_actual_text_T = np.array([marks.actual_text is not None for marks in self.marks_T])
        bounds_NE = read_each(pdfium_c.FPDFPageObj_GetBounds, np.float32, self.addresses_N.tolist())
        self.bounds_NE = np.nan_to_num(self.on_page(bounds_NE, self.forms_N))

    def on_page(self, boxes_NE: Floats, forms_N: Integers) -> Floats:
        """Convert boxes from the coordinates of their forms."""
        return transformed(boxes_NE, self.to_page[forms_N]) if len(self.forms) > 1 else boxes_NE

    def _add(self, addresses: list[int], form: int) -> None:
        for address, kind in zip(addresses, call_each(pdfium_c.FPDFPageObj_GetType, addresses), strict=True):
            if kind != pdfium_c.FPDF_PAGEOBJ_FORM:
                self._rows += (address, kind, form)
                continue
            matrix = pdfium_c.FS_MATRIX()
            untyped(pdfium_c.FPDFPageObj_GetMatrix)(address, ctypes.byref(matrix))
            outer = self.forms[form]
            to_page = pdfium.PdfMatrix.from_raw(matrix).multiply(outer.to_page)
            self.forms.append(Form(to_page, (*outer.nesting, (address, form))))
            # PDFium limits how deep forms are nested.
            count = untyped(pdfium_c.FPDFFormObj_CountObjects)(address)
            self._add(call_each(pdfium_c.FPDFFormObj_GetObject, address, range(count)), len(self.forms) - 1)

    def _read_text_marks(self) -> list[Marks]:
        forms_T: list[int] = self.forms_N[self.texts_T].tolist()
        form_marks = dict.fromkeys(forms_T, _NO_MARKS)
        for form in form_marks:
            for address, _ in self.forms[form].nesting:
                count = untyped(pdfium_c.FPDFPageObj_CountMarks)(address)
                form_marks[form] = self._with_marks(form_marks[form], address, count)
        counts_T = call_each(pdfium_c.FPDFPageObj_CountMarks, self.text_addresses_T)
        return [
            self._with_marks(form_marks[form], address, count) if count else form_marks[form]
            for address, form, count in zip(self.text_addresses_T, forms_T, counts_T, strict=True)
        ]

    def _with_marks(self, marks: Marks, address: int, count: int) -> Marks:
        for index in range(count):
            mark = untyped(pdfium_c.FPDFPageObj_GetMark)(address, index)
            if mark not in self._known_marks:
                self._known_marks[mark] = _take_mark(address, mark)
            inner = self._known_marks[mark]
            if inner != _NO_MARKS:
                marks = Marks(
                    marks.actual_text or inner.actual_text,
                    marks.is_artifact or inner.is_artifact,
                    marks.is_optional or inner.is_optional,
                )
        return marks


def _take_mark(address: int, mark: int) -> Marks:
    """Read one mark, and remove its ActualText."""
    length = ctypes.c_ulong()
    buffer = ctypes.create_string_buffer(_MAX_NAME_BYTES)
    untyped(pdfium_c.FPDFPageObjMark_GetName)(mark, buffer, _MAX_NAME_BYTES, ctypes.byref(length))
    name = buffer.raw[: length.value].decode("utf-16-le", "replace").rstrip("\0")

    actual_text = None
    read_value = untyped(pdfium_c.FPDFPageObjMark_GetParamBlobValue)
    if read_value(mark, b"ActualText", None, 0, ctypes.byref(length)):
        value = ctypes.create_string_buffer(length.value)
        read_value(mark, b"ActualText", value, length.value, ctypes.byref(length))
        untyped(pdfium_c.FPDFPageObjMark_RemoveParam)(address, mark, b"ActualText")
        actual_text = ActualText(_decode_string(value.raw))
    return Marks(actual_text, is_artifact=name == "Artifact", is_optional=name == "OC")


def _decode_string(value: bytes) -> str:
    """Decode a text string, which is in UTF-8, UTF-16 or PDF's own encoding."""
    if value.startswith(b"\xef\xbb\xbf"):
        return value.decode("utf-8-sig", "replace")
    decoded = create_string_object(value)
    return str(decoded) if isinstance(decoded, TextStringObject) else "\ufffd"
