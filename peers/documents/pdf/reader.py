"""Extracts the text of a PDF with PDFium, one page at a time.

A PDF says where to paint each glyph, and little else. The text is rebuilt in these steps, each with its own module:

1. `survey` refuses a file that unpacks too far.
2. `objects` and `glyphs` list what a page paints, and `fonts` finds the characters.
3. `visibility` renders the page to see which glyphs its reader sees, and `legibility` which can be made out.
4. `clusters`, `rows` and `lines` put those together in reading order.
5. `margins` removes running heads, and `paragraphs` joins the lines.

PDFium is native code and not thread-safe, so call this from one thread of a process that may crash.
"""

import io
from collections import Counter
from collections.abc import Iterator
from typing import BinaryIO

import pypdfium2 as pdfium
import pypdfium2.raw as pdfium_c

from peers.documents.limits import ENCRYPTED, Budget, RefusedError
from peers.documents.pdf import remarks
from peers.documents.pdf.geometry import Box
from peers.documents.pdf.line_ends import settle_line_ends
from peers.documents.pdf.margins import Page, without_margins
from peers.documents.pdf.pages import read_page
from peers.documents.pdf.paragraphs import join_paragraphs
from peers.documents.pdf.survey import Survey, survey_pages
from peers.documents.remarks import Remark

MAX_PAGES = 50_000
_BYTES_PER_OPENING = 2**23
"""PDFium keeps all that it has read of a file, so the file is opened anew after about this much."""
_DAMAGED = "it is damaged, or not PDF: save or copy it again, or move it out of the folder"


def pdf_text(file: BinaryIO, counts: Counter[Remark]) -> str:
    """Return the text that a reader sees, and count what is left out or uncertain.

    Raises:
        RefusedError: The file is encrypted, damaged, or above a limit.
    """
    budget = Budget(file)
    with _open(file) as document:
        page_count = len(document)
        attachments = document.count_attachments()
        is_dynamic_form = document.get_formtype() == pdfium_c.FORMTYPE_XFA_FULL
    if page_count > MAX_PAGES:
        raise RefusedError(f"it has more than {MAX_PAGES:,} pages: split it, such as with `qpdf --split-pages=1000`")
    if attachments:
        counts[remarks.ATTACHMENTS] += attachments
    if is_dynamic_form:
        counts[remarks.ANNOTATION_TEXT] += 1  # Its pages only hold a notice for viewers that cannot show it.
    survey = survey_pages(file, page_count, budget) or _survey_repaired(file, page_count, budget)

    pages = _read_pages(file, page_count, survey, budget, counts)
    text = "".join(join_paragraphs(without_margins(pages)))
    if survey.damaged_pages:
        counts[remarks.DAMAGED] += len(survey.damaged_pages)
    return settle_line_ends(text, counts)


def _open(file: BinaryIO) -> pdfium.PdfDocument:
    """Open a PDF. One that is only protected against changes needs no password."""
    try:
        return pdfium.PdfDocument(file)
    except pdfium.PdfiumError as error:
        is_encrypted = error.err_code in (pdfium_c.FPDF_ERR_PASSWORD, pdfium_c.FPDF_ERR_SECURITY)
        raise RefusedError(ENCRYPTED if is_encrypted else _DAMAGED) from None


def _survey_repaired(file: BinaryIO, page_count: int, budget: Budget) -> Survey:
    """Survey a copy that PDFium writes, since it repairs more than pypdf does. Copying leaves the pages packed."""
    copy = io.BytesIO()
    with _open(file) as document, pdfium.PdfDocument.new() as repaired:
        size = pdfium_c.FS_SIZEF()
        present = [index for index in range(page_count) if pdfium_c.FPDF_GetPageSizeByIndexF(document, index, size)]
        try:
            # The pages are imported together, so that they still share their fonts and forms.
            repaired.import_pages(document, present)
            for missing in sorted(set(range(page_count)).difference(present)):
                repaired.new_page(1, 1, missing).close()
            repaired.save(copy)
        except pdfium.PdfiumError:
            raise RefusedError(_DAMAGED) from None
    survey = survey_pages(copy, page_count, budget)
    if survey is None:
        raise RefusedError(_DAMAGED)
    return survey


def _read_pages(
    file: BinaryIO, page_count: int, survey: Survey, budget: Budget, counts: Counter[Remark]
) -> Iterator[Page]:
    """Yield the pages, and add those that cannot be loaded to the survey's damaged ones."""
    size_bytes = file.seek(0, io.SEEK_END)
    pages_per_opening = max(page_count * _BYTES_PER_OPENING // size_bytes, 8)
    for first in range(0, page_count, pages_per_opening):
        with _open(file) as document:
            for index in range(first, min(first + pages_per_opening, page_count)):
                try:
                    page = document[index]
                except pdfium.PdfiumError:
                    survey.damaged_pages.add(index)
                    continue
                lines = read_page(page, survey.redacted_lines.get(index, {}), survey.unicode_fonts, budget, counts)
                bounds = Box(*page.get_bbox())
                page.close()
                yield Page(index, bounds, lines)
