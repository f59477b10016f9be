"""Measures the content streams of a PDF before PDFium reads them.

PDFium unpacks a stream of any size, and passes over a damaged one in silence. pypdf can limit and report both.
"""

import logging
import re
from collections import Counter
from logging.handlers import BufferingHandler
from typing import BinaryIO

import pypdf
from pypdf.errors import LimitReachedError
from pypdf.generic import DictionaryObject, IndirectObject, StreamObject

from peers.data.documents.limits import Budget, RefusedError

_DRAWS_OBJECT = re.compile(rb"(/[^\s/]{1,127})\s+Do\b")
_CACHED_PAGES = 32
_MAX_FORM_DEPTH = 40
_FORM_OVERHEAD_BYTES = 64
_REPEAT_DISCOUNT = 16
"""Ordinary documents repeat a logo on every page, so a form counts in full only the first time that it is drawn."""


def find_damaged_pages(file: BinaryIO, budget: Budget) -> set[int]:
    """Charge the unpacked content of all pages to the budget, and return the indices of the damaged ones."""
    # pypdf logs the faults that it reads past, and quotes the file there.
    log = BufferingHandler(10_000)
    logger = logging.getLogger("pypdf")
    logger.handlers = [log]
    logger.propagate = False
    logger.setLevel(logging.WARNING)

    damaged: set[int] = set()
    meter = _ContentMeter(budget)
    with pypdf.apply_configuration(zlib_maximum_output_length=budget.limit, jbig2dec_binary=None):
        try:
            reader = pypdf.PdfReader(file)
            pages = list(reader.pages)
        except Exception:  # noqa: BLE001 - PDFium has opened the file, and it repairs more than pypdf does
            return damaged
        for index, page in enumerate(pages):
            if index % _CACHED_PAGES == 0:
                reader.resolved_objects.clear()  # It would keep the picture of every scanned page.
            log.flush()
            try:
                meter.charge_page(page)
            except RefusedError:
                raise
            except LimitReachedError:
                cause = f"a part of it unpacks to more than {budget.limit:,} bytes, or is nested or repeated too often"
                raise RefusedError(f"{cause}: if you trust it, save its text as .txt") from None
            except Exception:  # noqa: BLE001 - pypdf raises errors of any type for damaged streams
                damaged.add(index)
            if any(record.name == "pypdf.filters" for record in log.buffer):
                damaged.add(index)
    return damaged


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
