"""The text of a PDF, by pypdf. Unlike the faster libraries in C, it limits what a stream may unpack to."""

import logging
import re
import unicodedata
from collections import Counter
from collections.abc import Iterator
from logging.handlers import BufferingHandler
from typing import BinaryIO

import pypdf
from pypdf.errors import LimitReachedError

from peers.data.documents.limits import ENCRYPTED, Budget, RefusedError
from peers.data.formats.remarks import Remark

_NO_TEXT = Remark("pages without readable text, such as scans")
_DAMAGED = Remark("damaged pages, whose text may be incomplete")
_NO_CHARACTER = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\ue000-\uf8ff\ufffd]")
_LIGATURE = re.compile("[\ufb00-\ufb06]")
_OPERATOR_BYTES = 8
_CACHED_PAGES = 32


def pdf_text(file: BinaryIO, counts: Counter[Remark]) -> str:
    budget, pages = Budget(file), list[str]()
    # pypdf logs the faults that it reads past, and quotes the file there.
    logger, log = logging.getLogger("pypdf"), BufferingHandler(10_000)
    logger.handlers, logger.propagate = [log], False
    logger.setLevel(logging.WARNING)

    def count_operator(*_: object) -> None:  # a page may draw one form thousands of times
        budget.spend(_OPERATOR_BYTES)

    try:
        with pypdf.apply_configuration(zlib_maximum_output_length=budget.limit, jbig2dec_binary=None):
            reader = pypdf.PdfReader(file)
            if reader.is_encrypted and not reader.decrypt(""):  # many files are only protected against changes
                raise RefusedError(ENCRYPTED)
            for page in _pages(reader):  # unpacking is much faster than extracting, so it comes first
                content = page.get_contents()
                budget.spend(0 if content is None else len(content.get_data()))
            for page in _pages(reader):
                log.flush()
                found = page.extract_text(visitor_operand_before=count_operator).strip()
                budget.spend(len(found))
                counts[_DAMAGED] += any(each.name in ("pypdf.filters", "pypdf._page") for each in log.buffer)
                text, unknown = _NO_CHARACTER.subn("", found)
                if 4 * unknown < len(found):  # a font without a table of its characters gives mere numbers
                    pages.append(_LIGATURE.sub(lambda each: unicodedata.normalize("NFKC", each[0]), text))
                else:
                    counts[_NO_TEXT] += 1
    except LimitReachedError:
        cause = f"a part of it unpacks to more than {budget.limit:,} bytes, or is nested or repeated too often"
        raise RefusedError(f"{cause}: if you trust it, save its text as .txt") from None
    except NotImplementedError:
        raise RefusedError("it is encrypted or compressed in an unknown way: save it again as a plain PDF") from None
    return "\n\n".join(pages)


def _pages(reader: pypdf.PdfReader) -> Iterator[pypdf.PageObject]:
    for number, page in enumerate(reader.pages):
        if number % _CACHED_PAGES == 0:
            reader.resolved_objects.clear()  # it would keep the picture of every scanned page
        yield page
