"""Extracts the text of a PDF with PDFium, one page at a time.

A PDF says where to paint each glyph, and little else. The text is rebuilt in these steps, each with its own module:

1. `objects` and `characters` list what a page paints.
2. `screening` finds the text that something could hide, and `visibility` renders that part of the page to judge it.
3. `fonts` finds what the characters stand for.
4. `glyphs`, `clusters`, `rows` and `lines` put them together in reading order.
5. `margins` removes running heads, and `paragraphs` joins the lines.

PDFium is native code and not thread-safe, so call this from one thread of a process that may crash.
"""

import io
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import BinaryIO

import numpy as np
import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c

from peers.documents.limits import ENCRYPTED, Budget, RefusedError
from peers.documents.pdf import remarks
from peers.documents.pdf.line_ends import gather_passages, settle_line_ends
from peers.documents.pdf.margins import Page, without_margins
from peers.documents.pdf.pages import read_page
from peers.documents.pdf.paragraphs import join_paragraphs
from peers.documents.pdf.structure import Structure
from peers.documents.remarks import Remark

MAX_PAGES = 50_000
_BYTES_PER_OPENING = 2**22
"""PDFium keeps all that it has read of a file, so the file is opened anew after about this much."""
_PASSAGES_PER_PART = 16
_DAMAGED = "it is damaged, or not PDF: save or copy it again, or move it out of the folder"


class PdfReader:
    """Reads a PDF in parts of about a megabyte, so that a long book needs no more memory than a short one."""

    def __init__(self, file: BinaryIO) -> None:
        self.has_more = False
        """Whether the last `read` has left text for another."""
        self._findings = remarks.Findings()
        self._page_count = 0
        self._characters = 0
        self._passages = self._read_passages(file)
        self._next_passages: list[str] = []

    def read(self, counts: Counter[Remark]) -> str:
        """Return the next part of the text that a reader sees. The last part counts what is left out or uncertain.

        Raises:
            RefusedError: The file is encrypted, damaged, or above a limit.
        """
        self.has_more = False
        passages = [*self._next_passages, *islice(self._passages, _PASSAGES_PER_PART)]
        self._next_passages = list(islice(self._passages, 1))
        self.has_more = bool(self._next_passages)

        text = settle_line_ends(passages)
        self._characters += len(text)
        if not self.has_more:
            counts.update(self._findings.worth_a_look(self._page_count, self._characters))
        return text

    def _read_passages(self, file: BinaryIO) -> Iterator[str]:
        budget = Budget(file)
        findings = self._findings
        with _open(file) as document:
            self._page_count = len(document)
            findings.counts[remarks.ATTACHMENTS] = document.count_attachments()
            if document.get_formtype() == pdfium_c.FORMTYPE_XFA_FULL:
                findings.counts[remarks.ANNOTATION_TEXT] = 1  # Its pages only hold a notice for other viewers.
        if self._page_count > MAX_PAGES:
            remedy = "split it, such as with `qpdf --split-pages=1000`"
            raise RefusedError(f"it has more than {MAX_PAGES:,} pages: {remedy}")

        pages = _read_pages(file, self._page_count, budget, findings)
        yield from gather_passages(join_paragraphs(without_margins(pages)))


def pdf_text(file: BinaryIO, counts: Counter[Remark]) -> str:
    """Return the whole text of a PDF. Raises as `PdfReader.read`."""
    reader = PdfReader(file)
    text = reader.read(counts)
    while reader.has_more:
        text += reader.read(counts)
    return text


def _open(file: BinaryIO) -> pdfium.PdfDocument:
    """Open a PDF. One that is only protected against changes needs no password."""
    try:
        return pdfium.PdfDocument(file)
    except pdfium.PdfiumError as error:
        is_encrypted = error.err_code in (pdfium_c.FPDF_ERR_PASSWORD, pdfium_c.FPDF_ERR_SECURITY)
        raise RefusedError(ENCRYPTED if is_encrypted else _DAMAGED) from None


def _read_pages(file: BinaryIO, page_count: int, budget: Budget, findings: remarks.Findings) -> Iterator[Page]:
    structure = Structure(file)
    blank_share = 0.0
    pages_per_opening = max(page_count * _BYTES_PER_OPENING // file.seek(0, io.SEEK_END), 8)
    for first in range(0, page_count, pages_per_opening):
        with _open(file) as document:
            was_repaired = not pdfium_c.FPDF_DocumentHasValidCrossReferenceTable(document.raw)
            for index in range(first, min(first + pages_per_opening, page_count)):
                try:
                    page = document[index]
                except pdfium.PdfiumError:
                    findings.counts[remarks.DAMAGED] += 1
                    continue
                # A damaged page looks blank, but so do a few pages of most books.
                is_blank = not pdfium_c.FPDFPage_CountObjects(page.raw)
                blank_share += is_blank / page_count
                is_doubtful = was_repaired or (is_blank and blank_share >= remarks.MIN_SHARE_WITHOUT_TEXT)
                if is_doubtful and structure.is_damaged(index):
                    findings.counts[remarks.DAMAGED] += 1
                with np.errstate(all="ignore"):  # A file may give any number, including infinity.
                    lines = read_page(page, index, structure, budget, findings)
                yield Page(index, page.get_bbox(), lines)
                page.close()
