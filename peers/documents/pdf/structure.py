"""Looks up in a PDF's structure what PDFium does not tell.

pypdf takes as long to open a file as PDFium takes to read all of it, so each question is asked only when a page
gives a reason. It raises errors of any type for a damaged file, and then the answer is the cautious one.
"""

import logging
import re
from contextlib import suppress
from functools import cached_property
from logging.handlers import BufferingHandler
from typing import Any, BinaryIO

import pypdf
from pypdf.generic import IndirectObject, StreamObject

from peers.documents.pdf.geometry import Box

_IDENTITY_RANGE = re.compile(rb"\b1\s+beginbfrange\s*<0000>\s*<FFFF>\s*<0000>", re.IGNORECASE)
_LAYER_ENTRY = re.compile(rb"/(?:O|#4[Ff])(?:C|#43)(?:\s+\d+\s+\d+\s+R|\s*<<|\s*%)")
_BLOCK_BYTES = 2**20
_OVERLAP_BYTES = 256


class Structure:
    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._unicode_fonts: dict[str, bool] = {}
        # pypdf logs the faults that it reads past, and quotes the file there.
        self._log = BufferingHandler(10_000)
        logger = logging.getLogger("pypdf")
        logger.handlers = [self._log]
        logger.propagate = False
        logger.setLevel(logging.WARNING)

    @cached_property
    def _pages(self) -> list[Any]:
        with suppress(Exception):
            return list(pypdf.PdfReader(self._file).pages)
        return []

    @cached_property
    def may_have_layered_forms(self) -> bool:
        """Whether a form may belong to a layer. The entries of forms are never compressed, so a search finds them."""
        self._file.seek(0)
        block = b""
        while data := self._file.read(_BLOCK_BYTES):
            block = block[-_OVERLAP_BYTES:] + data
            if _LAYER_ENTRY.search(block):
                return True
        return False

    def is_damaged(self, index: int) -> bool:
        """Return whether the content of a page is missing or cannot be unpacked, which PDFium passes over."""
        if index >= len(self._pages):
            return False
        page = self._pages[index]
        self._log.flush()
        with suppress(Exception):
            content = page.get_contents()
            if content is None:
                return "/Contents" in page and isinstance(page.raw_get("/Contents"), IndirectObject)
            content.get_data()
            return any(record.name == "pypdf.filters" for record in self._log.buffer)
        return True

    def redacted_lines(self, index: int, annotation: int) -> list[Box]:
        """Return the lines that an annotation marks for redaction. PDFium gives only the rectangle around them all."""
        with suppress(Exception):
            numbers = [float(each) for each in self._pages[index]["/Annots"][annotation].get_object()["/QuadPoints"]]
            quads = [(numbers[at : at + 8 : 2], numbers[at + 1 : at + 8 : 2]) for at in range(0, len(numbers), 8)]
            return [(min(xs), min(ys), max(xs), max(ys)) for xs, ys in quads]
        return []

    def has_unicode_codes(self, index: int, font_name: str) -> bool:
        """Return whether a font of a page maps every code to itself."""
        if font_name not in self._unicode_fonts:
            self._unicode_fonts[font_name] = False
            with suppress(Exception):
                fonts = [font.get_object() for font in self._pages[index]["/Resources"]["/Font"].values()]
                font = next(font for font in fonts if str(font.get("/BaseFont")).startswith(f"/{font_name}"))
                # Without a map from codes to glyphs, the codes are the numbers of glyphs, whatever the table claims.
                if isinstance(font["/DescendantFonts"][0].get_object()["/CIDToGIDMap"], StreamObject):
                    self._unicode_fonts[font_name] = _IDENTITY_RANGE.search(font["/ToUnicode"].get_data()) is not None
        return self._unicode_fonts[font_name]
