"""Looks over a PDF with pypdf before PDFium reads it, for what PDFium does not tell.

PDFium unpacks a stream of any size, passes over a damaged one in silence, gives only the rectangle around all lines
that are marked for redaction, and reads only 256 codes of a table that maps every code to itself.
"""

import logging
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from logging.handlers import BufferingHandler
from typing import BinaryIO

import pypdf
from pypdf.errors import LimitReachedError
from pypdf.generic import ArrayObject, DictionaryObject, IndirectObject, StreamObject

from peers.documents.limits import SAVE_AS_TEXT, Budget, RefusedError
from peers.documents.pdf.geometry import Box

_DRAWS_OBJECT = re.compile(rb"(/[^\s/]{1,127})\s+Do\b")
_IDENTITY_RANGE = re.compile(rb"\b1\s+beginbfrange\s*<0000>\s*<FFFF>\s*<0000>", re.IGNORECASE)
_CACHED_PAGES = 32
_NUMBER_BYTES = 8
_MAX_FORM_DEPTH = 40
_FORM_OVERHEAD_BYTES = 64
_REPEAT_DISCOUNT = 16
"""Ordinary documents repeat a logo on every page, so a form counts in full only the first time that it is drawn."""


@dataclass
class Survey:
    damaged_pages: set[int] = field(default_factory=set[int])
    redacted_lines: dict[int, dict[int, list[Box]]] = field(default_factory=dict[int, dict[int, list[Box]]])
    """The areas that are marked for redaction, by the index of the page and then that of the annotation."""
    unicode_fonts: set[str] = field(default_factory=set[str])
    """The names of the fonts whose codes are those of Unicode, as mPDF writes them."""


def survey_pages(file: BinaryIO, page_count: int, budget: Budget) -> Survey | None:
    """Charge the unpacked content of all pages to the budget, and return what was noticed on the way.

    Return None, without charging anything, if pypdf does not find the `page_count` pages that PDFium has found.
    """
    # pypdf logs the faults that it reads past, and quotes the file there.
    log = BufferingHandler(10_000)
    logger = logging.getLogger("pypdf")
    logger.handlers = [log]
    logger.propagate = False
    logger.setLevel(logging.WARNING)

    survey = Survey()
    meter = _ContentMeter(budget)
    seen_fonts: set[int] = set()
    with pypdf.apply_configuration(zlib_maximum_output_length=budget.limit, jbig2dec_binary=None):
        try:
            reader = pypdf.PdfReader(file)
            pages = list(reader.pages)
        except LimitReachedError:
            raise _too_large(budget) from None
        except Exception:  # noqa: BLE001 - pypdf raises errors of any type for damaged files
            return None
        if len(pages) != page_count:
            return None
        for index, page in enumerate(pages):
            if index % _CACHED_PAGES == 0:
                reader.resolved_objects.clear()  # It would keep the picture of every scanned page.
            log.flush()
            try:
                meter.charge_page(page)
                survey.redacted_lines[index] = _redacted_lines(page, budget)
                survey.unicode_fonts.update(_unicode_fonts(page, seen_fonts, budget))
            except RefusedError:
                raise
            except LimitReachedError:
                raise _too_large(budget) from None
            except Exception:  # noqa: BLE001 - pypdf raises errors of any type for damaged streams
                survey.damaged_pages.add(index)
            if any(record.name == "pypdf.filters" for record in log.buffer):
                survey.damaged_pages.add(index)
    return survey


def _too_large(budget: Budget) -> RefusedError:
    cause = f"a part of it unpacks to more than {budget.limit:,} bytes, or is nested or repeated too often"
    return RefusedError(f"{cause}: {SAVE_AS_TEXT}")


def _redacted_lines(page: pypdf.PageObject, budget: Budget) -> dict[int, list[Box]]:
    lines: dict[int, list[Box]] = {}
    annotations = _array(page, "/Annots")
    budget.spend(len(annotations))
    for index, reference in enumerate(annotations):
        annotation = reference.get_object()
        if isinstance(annotation, DictionaryObject) and annotation.get("/Subtype") == "/Redact":
            numbers = [float(number) for number in _array(annotation, "/QuadPoints")]
            budget.spend(_NUMBER_BYTES * len(numbers))
            points = [Box(x, y, x, y) for x, y in zip(numbers[::2], numbers[1::2], strict=False)]
            lines[index] = [Box.around(points[start : start + 4]) for start in range(0, len(points) - 3, 4)]
    return lines


def _unicode_fonts(page: pypdf.PageObject, seen_fonts: set[int], budget: Budget) -> Iterator[str]:
    """Yield the names of a page's fonts whose codes are those of Unicode, unless their object numbers were seen."""
    fonts = _child(_child(page, "/Resources"), "/Font")
    budget.spend(len(fonts))
    for key in fonts:
        reference = fonts.raw_get(key)
        if not isinstance(reference, IndirectObject) or reference.idnum in seen_fonts:
            continue
        seen_fonts.add(reference.idnum)
        font = reference.get_object()
        if not isinstance(font, DictionaryObject):
            continue
        table = _child(font, "/ToUnicode")
        descendant = next((each.get_object() for each in _array(font, "/DescendantFonts")), None)
        if not isinstance(table, StreamObject) or not isinstance(descendant, DictionaryObject):
            continue
        # Without a map from codes to glyphs, the codes are the numbers of glyphs, whatever the table claims.
        if isinstance(_child(descendant, "/CIDToGIDMap"), StreamObject):
            entries = table.get_data()
            budget.spend(len(entries))
            if _IDENTITY_RANGE.search(entries):
                yield str(descendant.get("/BaseFont")).removeprefix("/")


class _ContentMeter:
    """Counts the bytes of drawing operators, including those of forms, which a page may draw many times."""

    def __init__(self, budget: Budget) -> None:
        self._budget = budget
        self._form_bytes: dict[int, int] = {}
        """The size of each form with all that it draws, by object number. It is zero for a picture."""

    def charge_page(self, page: pypdf.PageObject) -> None:
        content = page.get_contents()
        if content is None:
            if "/Contents" in page and isinstance(page.raw_get("/Contents"), IndirectObject):
                raise LookupError("The page refers to content that is missing.")
            return
        operators = content.get_data()
        self._budget.spend(len(operators))
        drawn_bytes = self._drawn_bytes(operators, _child(page, "/Resources"), depth=0)
        self._budget.spend(drawn_bytes // _REPEAT_DISCOUNT)

    def _drawn_bytes(self, operators: bytes, resources: DictionaryObject, depth: int) -> int:
        forms = _child(resources, "/XObject")
        uses = Counter(match[1].decode("latin-1") for match in _DRAWS_OBJECT.finditer(operators))
        total_bytes = 0
        for name, count in uses.items():
            reference = forms.raw_get(name) if name in forms else None
            if isinstance(reference, IndirectObject):
                total_bytes += count * self._measure_form(reference, resources, depth + 1)
        return total_bytes

    def _measure_form(self, reference: IndirectObject, outer_resources: DictionaryObject, depth: int) -> int:
        if reference.idnum in self._form_bytes:
            return self._form_bytes[reference.idnum]
        self._form_bytes[reference.idnum] = 0  # A form that draws itself is drawn once.
        form = reference.get_object()
        if depth > _MAX_FORM_DEPTH or not isinstance(form, StreamObject) or form.get("/Subtype") != "/Form":
            return 0
        operators = form.get_data()
        self._budget.spend(len(operators))
        resources = _child(form, "/Resources") or outer_resources
        size_bytes = _FORM_OVERHEAD_BYTES + len(operators) + self._drawn_bytes(operators, resources, depth)
        self._form_bytes[reference.idnum] = size_bytes
        return size_bytes


def _child(parent: DictionaryObject, key: str) -> DictionaryObject:
    """Return the dictionary under a key, or an empty one."""
    value = parent[key].get_object() if key in parent else None
    return value if isinstance(value, DictionaryObject) else DictionaryObject()


def _array(parent: DictionaryObject, key: str) -> ArrayObject:
    """Return the array under a key, or an empty one."""
    value = parent[key].get_object() if key in parent else None
    return value if isinstance(value, ArrayObject) else ArrayObject()
