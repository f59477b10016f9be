"""Lists what a page draws: text objects with their marked content, pictures, and other shapes."""

import ctypes
import math
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c
from pypdf.generic import TextStringObject, create_string_object

from peers.documents.pdf.geometry import Box

Handle = Any
"""A ctypes pointer to one of PDFium's objects. Its `bytes` identify the object while the page is open."""

_MAX_NAME_BYTES = 256
_MAX_OUTLINE_PT = 3
_MAX_CLIP_POINTS = 64
_UNPAINTED_MODES = (pdfium_c.FPDF_TEXTRENDERMODE_INVISIBLE, pdfium_c.FPDF_TEXTRENDERMODE_CLIP)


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
    """Whether it may belong to a layer, which can be switched off."""


_NO_MARKS = Marks()


@dataclass(eq=False, slots=True)
class PageObject:
    handle: Handle
    index: int
    """The position in the order of painting."""
    to_page: pdfium.PdfMatrix | None
    """Converts the coordinates of the form that holds the object, if there is one."""
    marks: Marks = _NO_MARKS
    copies: tuple["PageObject", ...] = ()
    """Later objects that paint the same text in the same place, such as the letters over their own shadow."""

    def bounds(self) -> Box:
        edges = [ctypes.c_float() for _ in range(4)]
        pdfium_c.FPDFPageObj_GetBounds(self.handle, *edges)
        return self._on_page(Box(*(edge.value for edge in edges)))

    def clip_boxes(self) -> list[Box]:
        """Return the bounds of each path that clips this object."""
        clip = pdfium_c.FPDFPageObj_GetClipPath(self.handle)
        x, y = ctypes.c_float(), ctypes.c_float()
        boxes: list[Box] = []
        for path in range(pdfium_c.FPDFClipPath_CountPaths(clip)):
            points: list[Box] = []
            for index in range(min(pdfium_c.FPDFClipPath_CountPathSegments(clip, path), _MAX_CLIP_POINTS)):
                pdfium_c.FPDFPathSegment_GetPoint(pdfium_c.FPDFClipPath_GetPathSegment(clip, path, index), x, y)
                points.append(Box(x.value, y.value, x.value, y.value))
            if points:
                boxes.append(self._on_page(Box.around(points)))
        return boxes

    def _on_page(self, box: Box) -> Box:
        return box if self.to_page is None else Box(*self.to_page.on_rect(*box))

    def matrix(self) -> pdfium.PdfMatrix:
        raw_matrix = pdfium_c.FS_MATRIX()
        pdfium_c.FPDFPageObj_GetMatrix(self.handle, raw_matrix)
        matrix = pdfium.PdfMatrix.from_raw(raw_matrix)
        return matrix if self.to_page is None else matrix.multiply(self.to_page)

    def is_unpainted_text(self) -> bool:
        return pdfium_c.FPDFTextObj_GetTextRenderMode(self.handle) in _UNPAINTED_MODES

    def is_solid_shape(self) -> bool:
        """Return whether this shape is more than a thin outline, such as the frame of a table."""
        fill_mode, is_stroked = ctypes.c_int(), ctypes.c_int()
        if not pdfium_c.FPDFPath_GetDrawMode(self.handle, fill_mode, is_stroked) or fill_mode.value:
            return True
        width = ctypes.c_float()
        pdfium_c.FPDFPageObj_GetStrokeWidth(self.handle, width)
        matrix = self.matrix()
        return width.value * math.hypot(matrix.a, matrix.b) > _MAX_OUTLINE_PT

    def is_bilevel_picture(self) -> bool:
        """Return whether this picture is compressed as only black-and-white ones can be."""
        name = ctypes.create_string_buffer(_MAX_NAME_BYTES)
        last_filter = pdfium_c.FPDFImageObj_GetImageFilterCount(self.handle) - 1
        pdfium_c.FPDFImageObj_GetImageFilter(self.handle, last_filter, name, _MAX_NAME_BYTES)
        return name.value in (b"CCITTFaxDecode", b"JBIG2Decode")

    def fill_colour(self) -> tuple[int, int, int, int]:
        """Return red, green, blue and opacity, each between 0 and 255."""
        red, green, blue, alpha = (ctypes.c_uint() for _ in range(4))
        pdfium_c.FPDFPageObj_GetFillColor(self.handle, red, green, blue, alpha)
        return red.value, green.value, blue.value, alpha.value


@dataclass
class PageObjects:
    texts: dict[bytes, PageObject] = field(default_factory=dict[bytes, PageObject])
    """The text objects by their handle's bytes, in the order of painting."""
    pictures: list[PageObject] = field(default_factory=list[PageObject])
    shapes: list[PageObject] = field(default_factory=list[PageObject])

    def __len__(self) -> int:
        return len(self.texts) + len(self.pictures) + len(self.shapes)


def list_objects(page: pdfium.PdfPage) -> PageObjects:
    """Return the objects of a page, including those inside forms.

    ActualText is moved from the loaded page to the result. PDFium would otherwise put it in place of the glyphs, and
    so lose their positions, which tell whether they are visible and where words end.
    """
    lister = _Lister()
    for index in range(pdfium_c.FPDFPage_CountObjects(page.raw)):
        lister.add(pdfium_c.FPDFPage_GetObject(page.raw, index), None, _NO_MARKS)
    return lister.objects


class _Lister:
    def __init__(self) -> None:
        self.objects = PageObjects()
        self._count = 0
        self._known_marks: dict[bytes, Marks] = {}

    def add(self, handle: Handle, to_page: pdfium.PdfMatrix | None, outer_marks: Marks) -> None:
        self._count += 1
        item = PageObject(handle, self._count, to_page)
        match pdfium_c.FPDFPageObj_GetType(handle):
            case pdfium_c.FPDF_PAGEOBJ_TEXT:
                item.marks = self._marks_of(handle, outer_marks)
                self.objects.texts[bytes(handle)] = item
            case pdfium_c.FPDF_PAGEOBJ_IMAGE:
                self.objects.pictures.append(item)
            case pdfium_c.FPDF_PAGEOBJ_FORM:
                # PDFium does not tell whether a form belongs to a layer. It limits how deep forms are nested.
                marks = self._marks_of(handle, outer_marks)._replace(is_optional=True)
                matrix = item.matrix()
                for index in range(pdfium_c.FPDFFormObj_CountObjects(handle)):
                    self.add(pdfium_c.FPDFFormObj_GetObject(handle, index), matrix, marks)
            case _:
                self.objects.shapes.append(item)

    def _marks_of(self, handle: Handle, marks: Marks) -> Marks:
        for index in range(pdfium_c.FPDFPageObj_CountMarks(handle)):
            mark = pdfium_c.FPDFPageObj_GetMark(handle, index)
            inner = self._known_marks.get(bytes(mark))
            if inner is None:
                inner = _take_mark(handle, mark)
                self._known_marks[bytes(mark)] = inner
            if inner != _NO_MARKS:
                marks = Marks(
                    marks.actual_text or inner.actual_text,
                    marks.is_artifact or inner.is_artifact,
                    marks.is_optional or inner.is_optional,
                )
        return marks


def _take_mark(handle: Handle, mark: Handle) -> Marks:
    """Read one mark, and remove its ActualText."""
    length = ctypes.c_ulong()
    name_buffer = (ctypes.c_ushort * (_MAX_NAME_BYTES // 2))()
    pdfium_c.FPDFPageObjMark_GetName(mark, name_buffer, _MAX_NAME_BYTES, length)
    name = bytes(name_buffer).decode("utf-16-le", "replace").partition("\0")[0]

    actual_text = None
    if pdfium_c.FPDFPageObjMark_GetParamBlobValue(mark, b"ActualText", None, 0, length):
        value = (ctypes.c_ubyte * length.value)()
        pdfium_c.FPDFPageObjMark_GetParamBlobValue(mark, b"ActualText", value, length.value, length)
        pdfium_c.FPDFPageObjMark_RemoveParam(handle, mark, b"ActualText")
        actual_text = ActualText(_decode_string(bytes(value)))
    return Marks(actual_text, is_artifact=name == "Artifact", is_optional=name == "OC")


def _decode_string(value: bytes) -> str:
    """Decode a text string, which is in UTF-8, UTF-16 or PDF's own encoding."""
    if value.startswith(b"\xef\xbb\xbf"):
        return value.decode("utf-8-sig", "replace")
    decoded = create_string_object(value)
    return str(decoded) if isinstance(decoded, TextStringObject) else "\ufffd"
