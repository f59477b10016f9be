"""Reads a file of documents in the calling process. Nothing is fetched, run, or written to the disk.

A refusal names the file and the cause. It never repeats a library's message, which may quote the content.
"""

import io
from collections import Counter
from collections.abc import Iterator
from typing import BinaryIO

from peers.data.documents.limits import Budget, RefusedError
from peers.data.formats.compressed import DecompressionError, chunks
from peers.data.formats.remarks import Remark, Remarks
from swarm.errors import DataError, TapestryError
from swarm.sovereignty.files.formats import FileKind, Format
from swarm.text.decoding import LFS_POINTER, lfs_pointer_size

_NO_TEXT = Remark("documents without text are skipped", "a scan needs OCR first, such as by ocrmypdf")


def extracted(file: BinaryIO, name: str, form: Format, encoding: str, remarks: Remarks) -> Iterator[str]:
    """The text of a document, or of each mail in a mailbox. Raises DataError."""
    counts = Counter[Remark]()
    try:
        for text in _texts(file, form, encoding, counts):
            counts[_NO_TEXT] += not text
            for remark, count in counts.items():
                remarks.count(name, remark, count)
            if text:
                yield text
    except (RefusedError, DecompressionError) as error:
        raise DataError(f"{name}: {error}") from None
    except RecursionError:
        raise DataError(f"{name}: its parts are nested hundreds of levels deep, which is too deep") from None
    except TapestryError:
        raise  # of a download
    except Exception:  # noqa: BLE001 - parsers raise errors of any type for damaged files
        remedy = "save or copy it again, or move it out of the folder"
        raise DataError(f"{name}: it is damaged, or not {form.kind}: {remedy}") from None


def _texts(file: BinaryIO, form: Format, encoding: str, counts: Counter[Remark]) -> Iterator[str]:
    from peers.data.documents import mail, markup, pdf  # pypdf and lxml load slowly

    if lfs_pointer_size(file.read(200)) is not None:
        raise RefusedError(f"no text, but {LFS_POINTER}")
    file.seek(0)
    if form.kind is FileKind.MAILBOX:
        yield from (mail.mail_text(each, encoding, counts) for each in mail.mails(chunks(file, form.packed)))
        return
    if form.packed or form.kind in (FileKind.HTML, FileKind.MAIL):  # the others are read in place
        packed, budget, file = file, Budget(file), io.BytesIO()
        for chunk in chunks(packed, form.packed):
            budget.spend(file.write(chunk))
        file.seek(0)
    match form.kind:
        case FileKind.PDF:
            yield pdf.pdf_text(file, counts)
        case FileKind.DOCX:
            yield markup.docx_text(file, counts)
        case FileKind.EPUB:
            yield markup.epub_text(file, counts)
        case FileKind.HTML:
            yield markup.page_text(file.read(), encoding, counts)
        case _:
            yield mail.mail_text(file.read(), encoding, counts)
