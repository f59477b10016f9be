"""Finds the documents in a file, and chooses the parser of their format. This runs in the parser process (`worker.py`).

Nothing is fetched, run, or written to the disk. Each parser is imported only when it is needed, since they load slowly.
"""

import io
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import BinaryIO, NamedTuple

from peers.data.documents.limits import Budget, RefusedError
from peers.data.formats.compressed import chunks
from peers.data.formats.remarks import MailPlace, Remark
from swarm.sovereignty.files.formats import FileKind, Format, Packed
from swarm.text.decoding import LFS_POINTER, lfs_pointer_size

_LFS_POINTER_BYTES = 200


class Document(NamedTuple):
    """A file or a mail that has not been parsed yet."""

    size_bytes: int
    parse: Callable[[Counter[Remark]], str]
    """Returns the text, and counts the remarks on it."""
    mail: MailPlace | None = None


def documents_of(file: BinaryIO, file_format: Format, encoding: str) -> Iterator[Document]:
    """Yield the file as a document, or each mail of a mailbox. Raises RefusedError or DecompressionError."""
    if lfs_pointer_size(file.read(_LFS_POINTER_BYTES)) is not None:
        raise RefusedError(f"no text, but {LFS_POINTER}")
    file.seek(0)
    if file_format.kind is FileKind.MAILBOX:
        yield from _mails_of(chunks(file, file_format.packed), encoding)
        return

    if file_format.packed or file_format.kind in (FileKind.HTML, FileKind.MAIL):  # the others are read in place
        file = _load(file, file_format.packed)
    size_bytes = file.seek(0, io.SEEK_END)
    file.seek(0)
    yield Document(size_bytes, partial(_text_of, file, file_format.kind, encoding))


def _load(file: BinaryIO, packed: Packed) -> BinaryIO:
    """Return the decompressed content of a file in memory. Reading all of the result does not copy it."""
    budget = Budget(file)
    content = io.BytesIO()
    for chunk in chunks(file, packed):
        budget.spend(content.write(chunk))
    return io.BytesIO(content.getvalue())


def _mails_of(content: Iterator[bytes], encoding: str) -> Iterator[Document]:
    from peers.data.documents import mail

    offset = 0
    for number, data in enumerate(mail.mails(content), 1):
        yield Document(len(data), partial(mail.mail_text, data, encoding), MailPlace(number, offset))
        offset += len(data)


def _text_of(file: BinaryIO, kind: FileKind, encoding: str, counts: Counter[Remark]) -> str:
    match kind:
        case FileKind.PDF:
            from peers.data.documents.pdf import pdf_text

            return pdf_text(file, counts)
        case FileKind.DOCX:
            from peers.data.documents.docx import docx_text

            return docx_text(file, counts)
        case FileKind.EPUB:
            from peers.data.documents.markup import epub_text

            return epub_text(file, counts)
        case FileKind.HTML:
            from peers.data.documents.markup import page_text

            return page_text(file.read(), encoding, counts)
        case _:
            from peers.data.documents.mail import mail_text

            return mail_text(file.read(), encoding, counts)
