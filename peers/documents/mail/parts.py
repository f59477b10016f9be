"""Finds the MIME parts of a mail (RFC 2045 and 2046).

A part is only a range of the mail's bytes. Python's `email` copies every line of every attachment several times, and
needs nine times a mail's size in memory.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property

from peers.documents.limits import RefusedError
from peers.documents.mail.headers import Headers, parse_headers, parse_parameters
from peers.documents.mail.mbox import StoredMail

_MAX_BOUNDARY_CHARACTERS = 998
"""The length of a line. The standard allows only 70, which some programs exceed."""
_BEFORE_HEADERS = re.compile(rb"(?:\xef\xbb\xbf)?\s*+(?:From (?![ \t]*:)[^\n]*+\n)?")
_MEDIA_TYPE = re.compile(r"""[\s"']*+(?:\([^()]*+\)\s*+)?([\w.+-]*+(?:\s*+/\s*+[\w.+-]*+)?)""")
_FIRST_WORD = re.compile(r"""[\s"']*+([\w-]*+)(?!\s*[=*])""")
_FILE_ENDING = re.compile(rb'\w\.(?:txt|text|csv|tsv|log|html?|md|asc|sql|xml|json|diff|patch)"?$', re.IGNORECASE)
_TEXT = re.compile(rb"\S")


@dataclass(frozen=True)
class Part:
    """A mail or one of its parts. Its body is `mail.data[start:end]`."""

    mail: StoredMail
    headers: Headers
    start: int
    end: int
    default_type: str = "text/plain"

    @cached_property
    def media_type(self) -> str:
        """The type in lower case, such as "text/html"."""
        found = _MEDIA_TYPE.match(self.headers.first("content-type").decode("latin-1"))
        media_type = "".join(found[1].lower().split()) if found else ""
        if media_type in ("text", "text/", "plain/text"):
            return "text/plain"
        return media_type or self.default_type

    @cached_property
    def parameters(self) -> dict[str, str]:
        """The parameters of Content-Type."""
        return parse_parameters(self.headers.first("content-type").decode("latin-1"))

    @property
    def transfer_encoding(self) -> str:
        """The Content-Transfer-Encoding in lower case, or an empty string."""
        return _first_word(self.headers.first("content-transfer-encoding").decode("latin-1"))

    @property
    def is_blank(self) -> bool:
        """Whether the body has only white space."""
        return _TEXT.search(self.mail.data, self.start, self.end) is None

    @property
    def is_attached(self) -> bool:
        """Whether the headers say in any way that this is a file. One with a name is, even if it is marked inline."""
        dispositions = self.headers.texts("content-disposition")
        if any(_first_word(disposition) not in ("", "inline") for disposition in dispositions):
            return True
        for value in dispositions + self.headers.texts("content-type"):
            parameters = parse_parameters(value)
            if parameters.get("filename") or parameters.get("name"):
                return True
        description = self.headers.first("content-description")
        return "x-attachment-id" in self.headers or _FILE_ENDING.search(description) is not None


def _first_word(value: str) -> str:
    """Return the word that a header's value begins with, in lower case. The name of a parameter does not count."""
    found = _FIRST_WORD.match(value)
    return found[1].lower() if found else ""


def parse_mail(mail: StoredMail) -> Part:
    """Parse a mail's own headers. An empty file is an empty mail.

    Raises:
        RefusedError: The data has no headers, or they exceed a limit.
    """
    data = mail.data
    before_headers = _BEFORE_HEADERS.match(data)
    assert before_headers is not None, "the pattern matches empty text"
    headers, body_start = parse_headers(data, before_headers.end(), len(data))
    if not headers.values and _TEXT.search(data, body_start):
        raise RefusedError("it has no headers, so it is damaged, or not a mail: export it again from a mail program")

    # A program that ends one header with two line breaks pushes all later headers into the body.
    stray_headers, stray_end = _parse_stray_headers(data, body_start)
    has_lost_its_type = "content-type" not in headers and {"content-type", "mime-version"} & stray_headers.values.keys()
    if "bcc" in stray_headers or has_lost_its_type:
        headers.add(stray_headers)
        headers.broken_lines += 1
        body_start = stray_end
    return Part(mail, headers, body_start, len(data))


def _parse_stray_headers(data: bytearray, start: int) -> tuple[Headers, int]:
    """Parse the first paragraph of a body as headers, if it has nothing else."""
    try:
        headers, end = parse_headers(data, start, len(data))
    except RefusedError:
        return Headers(), start
    return (Headers(), start) if headers.broken_lines else (headers, end)


def split_multipart(multipart: Part) -> Iterator[Part]:
    """Yield the parts of a multipart. Mail programs do not show the text before the first and after the last.

    Raises:
        RefusedError: The parts cannot be told apart, so an attachment could be taken for text.
    """
    data = multipart.mail.data
    default_type = "message/rfc822" if multipart.media_type == "multipart/digest" else "text/plain"
    has_parts = False
    for start, end in _find_ranges(multipart):
        has_parts = True
        headers, body_start = parse_headers(data, start, end)
        yield Part(multipart.mail, headers, body_start, end, default_type)
    if not has_parts:
        raise RefusedError("it is damaged, since its parts cannot be found: save its text as .txt")


def _find_ranges(multipart: Part) -> Iterator[tuple[int, int]]:
    """Yield where each part begins and ends. If the mail is cut off, the last part extends to its end."""
    boundary = multipart.parameters.get("boundary", "").rstrip().encode("latin-1")
    if not 0 < len(boundary) <= _MAX_BOUNDARY_CHARACTERS:
        return
    delimiter_line = re.compile(rb"\n--" + re.escape(boundary) + rb"(--)?[ \t\r]*+(?![^\n])")

    part_start: int | None = None
    # The line break before a delimiter belongs to it, and the first one is that which ends the headers.
    for delimiter in delimiter_line.finditer(multipart.mail.data, multipart.start - 1, multipart.end):
        if part_start is not None:
            yield part_start, max(part_start, delimiter.start())
        is_closing = delimiter[1] is not None
        if is_closing:
            return
        part_start = min(delimiter.end() + 1, multipart.end)
    if part_start is not None:
        yield part_start, multipart.end
