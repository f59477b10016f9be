"""Finds the documents in a file, and chooses the parser of their format. This runs in the parser process (`worker.py`).

Nothing is fetched or run, and only `office.py` writes to the disk. Parsers load slowly, so each is imported on demand.
"""

import io
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import PurePath
from typing import BinaryIO, NamedTuple

from peers.documents.compressed import chunks
from peers.documents.limits import Budget, RefusedError
from peers.documents.linked_sheets import ReadSheet, within_limit
from peers.documents.remarks import MailPlace, Remark
from swarm.sovereignty.files.formats import FileKind, Format, Packed
from swarm.text.decoding import LFS_POINTER, lfs_pointer_size

_LFS_POINTER_BYTES = 200


class Document(NamedTuple):
    """A file or a mail that has not been parsed yet."""

    size_bytes: int
    parse: Callable[[Counter[Remark]], str]
    """Returns the text, and counts the remarks on it."""
    mail: MailPlace | None = None


def documents_of(
    file: BinaryIO, file_format: Format, encoding: str, name: str, read_sheet: ReadSheet = lambda _: None
) -> Iterator[Document]:
    """Yield the file as a document, or each mail of a mailbox. Raises RefusedError or DecompressionError."""
    if lfs_pointer_size(file.read(_LFS_POINTER_BYTES)) is not None:
        raise RefusedError(f"no text, but {LFS_POINTER}")
    file.seek(0)
    if file_format.kind in (FileKind.MAIL, FileKind.MAILBOX):
        yield from _mails_of(file, file_format, encoding, name)
        return

    if file_format.packed or file_format.kind is FileKind.HTML:  # the others are read in place
        file = _load(file, file_format.packed)
    size_bytes = file.seek(0, io.SEEK_END)
    file.seek(0)
    if file_format.kind is FileKind.PDF:
        yield from _parts_of_pdf(file, size_bytes)
        return
    folder = "/".join(PurePath(name).parts[1:-1])  # the name begins with that of the data folder
    yield Document(size_bytes, partial(_text_of, file, file_format.kind, encoding, read_sheet, folder))


def _load(file: BinaryIO, packed: Packed) -> BinaryIO:
    """Return the decompressed content of a file in memory. Reading all of the result does not copy it."""
    budget = Budget(file)
    content = io.BytesIO()
    for chunk in chunks(file, packed):
        budget.spend(content.write(chunk))
    return io.BytesIO(content.getvalue())


def _parts_of_pdf(file: BinaryIO, size_bytes: int) -> Iterator[Document]:
    from peers.documents.pdf import PdfReader

    reader = PdfReader(file)
    yield Document(size_bytes, reader.read)
    while reader.has_more:
        yield Document(size_bytes, reader.read)


def _mails_of(file: BinaryIO, file_format: Format, encoding: str, name: str) -> Iterator[Document]:
    """Yield each mail of a file. A mail with megabytes of text is several documents with the same place."""
    from peers.documents.mail import MailReader, StoredMail, mails, single_mail

    def documents(mail: StoredMail, place: MailPlace | None) -> Iterator[Document]:
        reader = MailReader(mail, name, encoding)
        yield Document(len(mail.data), reader.read, place)
        while reader.has_more:
            yield Document(len(mail.data), reader.read, place)
        mail.data = bytearray()  # frees this mail before the next one is read

    if file_format.kind is FileKind.MAIL:
        yield from documents(single_mail(_mail_chunks(file, file_format.packed)), None)
        return
    for number, mail in enumerate(mails(chunks(file, file_format.packed)), 1):
        yield from documents(mail, MailPlace(number, mail.offset))


def _mail_chunks(file: BinaryIO, packed: Packed) -> Iterator[bytes]:
    """Yield the content of a file with one mail, which may unpack only as far as any other document."""
    budget = Budget(file)
    for chunk in chunks(file, packed):
        if packed:
            budget.spend(len(chunk))
        yield chunk


def _text_of(
    file: BinaryIO, kind: FileKind, encoding: str, read_sheet: ReadSheet, folder: str, counts: Counter[Remark]
) -> str:
    match kind:
        case FileKind.DOCX:
            from peers.documents.docx import docx_text

            return docx_text(file, counts)
        case FileKind.EPUB:
            from peers.documents.epub import epub_text

            return epub_text(file, counts)
        case FileKind.OFFICE_TEXT | FileKind.SLIDES | FileKind.SHEETS:
            from peers.documents.office import office_text

            return office_text(file, kind, counts)
        case _:
            from peers.documents.html import page_text

            return page_text(file.read(), encoding, counts, within_limit(read_sheet, counts), folder)
