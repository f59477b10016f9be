"""Reads a mail, or every mail of a mailbox.

A mail is in memory once, as it is stored. Its attachments are never decoded, and its plain text is decoded in blocks.
"""

import codecs
from collections import Counter
from collections.abc import Iterator
from itertools import chain

from peers.documents.limits import MAX_BYTES, RefusedError
from peers.documents.mail.body import body_texts
from peers.documents.mail.discarded import discarded_by_headers, discarded_by_path, may_be_marked_elsewhere
from peers.documents.mail.headers import decode_header
from peers.documents.mail.mbox import StoredMail, split_mailbox
from peers.documents.mail.parts import parse_mail
from peers.documents.mail.selection import select_body
from peers.documents.mail_indexes import MARKED_ELSEWHERE
from peers.documents.remarks import Remark
from swarm.text.decoding import wide_encoding

_DOCUMENT_CHARACTERS = 2**18
"""A document ends with the part, or the block of a large part, that takes it beyond this length."""


def single_mail(chunks: Iterator[bytes]) -> StoredMail:
    """Return the mail that a whole file holds. Reading stops at the limit."""
    data = bytearray()
    for chunk in _with_line_feeds(_as_bytes_of_mail(chunks)):
        data += chunk
        if len(data) > MAX_BYTES:
            return StoredMail(data, is_too_large=True)
    return StoredMail(data)


def mails(chunks: Iterator[bytes]) -> Iterator[StoredMail]:
    """Yield every mail of an mbox, including those that are damaged or too large. `chunks` may be cut anywhere."""
    return split_mailbox(_with_line_feeds(_as_bytes_of_mail(chunks)))


def _as_bytes_of_mail(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Convert a file that was saved as UTF-16 or UTF-32, as PowerShell and Notepad do, to UTF-8."""
    first_chunk = next(chunks, b"")
    chunks = chain([first_chunk], chunks)
    encoding = wide_encoding(first_chunk)
    if not encoding:
        return chunks
    return (text.removeprefix("\ufeff").encode() for text in codecs.iterdecode(chunks, encoding, "replace"))


def _with_line_feeds(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Convert a file of the classic Mac OS, whose lines end in a carriage return alone. All offsets stay the same."""
    first_chunk = next(chunks, b"")
    beginning = first_chunk[:4096]
    has_only_returns = beginning.count(b"\r") > 2 and b"\n" not in beginning
    for chunk in chain([first_chunk], chunks):
        yield chunk.replace(b"\r", b"\n") if has_only_returns else chunk


class MailReader:
    """Reads the text of one mail.

    That is one document, unless it has a megabyte or so. It then comes as several, so that no step after this one
    has to hold and copy all of it.
    """

    def __init__(self, mail: StoredMail, path: str, encoding: str) -> None:
        """Prepare to read, without parsing anything yet.

        Args:
            mail: The mail's bytes.
            path: The path of its file, which may show that the mail is discarded.
            encoding: The encoding of text that declares none, or an empty string.
        """
        self._counts = Counter[Remark]()
        self._documents = _read_documents(mail, path, encoding, self._counts)
        self._next_document = ""

    @property
    def has_more(self) -> bool:
        """Whether the last call of `read` has left a further document."""
        return bool(self._next_document)

    def read(self, counts: Counter[Remark]) -> str:
        """Return the next document, and count the remarks. A discarded mail gives an empty string.

        Raises:
            RefusedError: The mail is damaged or exceeds a limit.
        """
        document = self._next_document or next(self._documents, "")
        self._next_document = ""  # so that nothing is left if the next line raises
        self._next_document = next(self._documents, "")
        counts.update(self._counts)
        self._counts.clear()
        return document


def _read_documents(stored: StoredMail, path: str, encoding: str, counts: Counter[Remark]) -> Iterator[str]:
    if discarded := discarded_by_path(path, is_mailbox=stored.is_in_mailbox):
        counts[discarded] += 1
        return
    mail = parse_mail(stored)
    if discarded := discarded_by_headers(mail.headers):
        counts[discarded] += 1
        return
    if stored.is_too_large:
        raise RefusedError(f"it has more than {MAX_BYTES:,} bytes, the limit for a mail: remove its attachments")

    if may_be_marked_elsewhere(mail.headers):
        counts[MARKED_ELSEWHERE] += 1
    body = select_body(mail, counts)
    # Programs that put raw bytes in a subject use the encoding of the body.
    charset = body.shown[0].parameters.get("charset", "") if body.shown else ""
    subject = decode_header(mail.headers.first("subject"), charset, encoding, counts)
    yield from _join_to_documents(chain([subject], body_texts(body, encoding, counts)))


def _join_to_documents(texts: Iterator[str]) -> Iterator[str]:
    """Join the texts of a mail to one document, or to several if they are very long."""
    paragraphs: list[str] = []
    characters = 0
    for text in texts:
        paragraph = text.strip()
        if not paragraph:
            continue
        paragraphs.append(paragraph)
        characters += len(paragraph)
        if characters >= _DOCUMENT_CHARACTERS:
            yield "\n\n".join(paragraphs)
            paragraphs = []
            characters = 0
    if paragraphs:
        yield "\n\n".join(paragraphs)
