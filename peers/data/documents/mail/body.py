"""Chooses the parts of a mail that a mail program shows as its text, and extracts that text."""

import codecs
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import chain

from peers.data.documents.encodings import decode
from peers.data.documents.html import html_text
from peers.data.documents.limits import RefusedError
from peers.data.documents.mail.flowed import unwrap_flowed
from peers.data.documents.mail.inline_files import ATTACHED, without_inline_files
from peers.data.documents.mail.parts import Part, split_multipart
from peers.data.documents.mail.transfer import BLOCK_BYTES, cut_at_line_ends, decode_transfer
from peers.data.documents.markup import page_text
from peers.data.formats.remarks import Remark

MAX_PARTS = 1000
MAX_DEPTH = 50
BROKEN_HEADERS = Remark("broken lines among the headers of mail are left out")

_TEXT_TYPES = ("text/plain", "text/html")
_TYPES_WITH_ONE_SHOWN_PART = ("multipart/related", "multipart/signed", "multipart/report")
"""Their other parts are pictures and frames, a signature, or a delivery status and the returned mail."""
_TYPES_WITHOUT_SHOWN_PARTS = ("multipart/encrypted", "multipart/appledouble")
_ENCODINGS_OF_FILES = re.compile("uu|binhex|yenc|zip")
_ESCAPED_FROM = re.compile(rb"^>(?=>*+From )", re.MULTILINE)
_UNDECLARED_CHARSETS = ("", "us-ascii")
_WIDE_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
_WIDE_CHARSETS = re.compile("utf-?16|utf-?32|ucs|unicode$|unicodef", re.IGNORECASE)


@dataclass
class _Selection:
    """The parts with text that a part contributes, and the number of those that it has besides."""

    shown: list[Part] = field(default_factory=list[Part])
    attached: int = 0

    @property
    def has_html(self) -> bool:
        return any(part.media_type == "text/html" for part in self.shown)


class _Selector:
    """Walks the parts of one mail, within the limits on their number and depth. It never looks into an attachment."""

    def __init__(self) -> None:
        self._parts = 0
        self.broken_lines = 0

    def select(self, part: Part, depth: int = 0) -> _Selection:
        self.broken_lines += part.headers.broken_lines
        is_file = part.is_attached or _ENCODINGS_OF_FILES.search(part.transfer_encoding)
        if is_file or part.media_type in _TYPES_WITHOUT_SHOWN_PARTS:
            return _Selection(attached=1)
        if part.media_type in _TEXT_TYPES:
            return _Selection() if part.is_blank else _Selection([part])
        if not part.media_type.startswith("multipart/"):
            return _Selection(attached=1)

        if depth >= MAX_DEPTH:
            raise RefusedError(f"its parts are nested more than {MAX_DEPTH} deep: save its text as .txt")
        children = self._split(part)
        if part.media_type == "multipart/alternative":
            return self._select_alternative(children, depth + 1)
        if part.media_type in _TYPES_WITH_ONE_SHOWN_PART:
            selection = self.select(_find_root(part, children), depth + 1)
            selection.attached += len(children) - 1
            return selection

        selection = _Selection()
        for child in children:
            of_child = self.select(child, depth + 1)
            selection.shown += of_child.shown
            selection.attached += of_child.attached
        return selection

    def _split(self, multipart: Part) -> list[Part]:
        children: list[Part] = []
        for child in split_multipart(multipart):
            self._parts += 1
            if self._parts > MAX_PARTS:
                raise RefusedError(f"it has more than {MAX_PARTS:,} parts: remove its attachments")
            children.append(child)
        return children

    def _select_alternative(self, children: list[Part], depth: int) -> _Selection:
        """Choose the last alternative that can be shown, and HTML before plain text.

        The choice never depends on the text that the HTML turns out to have. Senders derive the plain alternative from
        the HTML's source, so it may repeat what the HTML hides.
        """
        chosen = _Selection()
        misplaced_files = 0
        for child in children:
            candidate = self.select(child, depth)
            if not candidate.shown:
                # Another form of the text, such as an invitation's text/calendar, is not an attachment.
                is_other_form = child.media_type.startswith("text/") and not child.is_attached
                misplaced_files += 0 if is_other_form else candidate.attached
            elif candidate.has_html or not chosen.has_html:
                chosen = candidate
        chosen.attached += misplaced_files
        if not chosen.shown and not all(child.is_blank for child in children):
            chosen.attached = max(chosen.attached, 1)
        return chosen


def _find_root(multipart: Part, children: list[Part]) -> Part:
    """Return the part that the parameter `start` names, or else the first."""
    start = multipart.parameters.get("start", "").strip("<>").encode("latin-1")
    for child in children:
        if start and child.headers.first("content-id").strip(b"<>") == start:
            return child
    return children[0]


def shown_parts(mail: Part, counts: Counter[Remark]) -> list[Part]:
    """Return the parts of plain text and HTML that make up a mail's body, and count the others.

    Raises:
        RefusedError: The mail is damaged, or has too many parts.
    """
    selector = _Selector()
    selection = selector.select(mail)
    if selection.attached:
        counts[ATTACHED] += selection.attached
    if selector.broken_lines:
        counts[BROKEN_HEADERS] += selector.broken_lines
    return selection.shown


def part_texts(part: Part, encoding: str, counts: Counter[Remark]) -> Iterator[str]:
    """Yield the text of a part of plain text or HTML. Plain text of more than a block comes in several pieces."""
    pieces = decode_transfer(_stored_blocks(part), part.transfer_encoding, counts)
    charset = part.parameters.get("charset", "")
    if part.media_type == "text/html":
        return _html_texts(b"".join(pieces), charset, encoding, counts)
    return _plain_texts(pieces, part.parameters, encoding, counts)


def _stored_blocks(part: Part) -> Iterator[bytes]:
    """Yield a part's body in blocks, without the escapes of a mailbox."""
    starts = range(part.start, part.end, BLOCK_BYTES)
    pieces = (bytes(part.mail.data[start : min(start + BLOCK_BYTES, part.end)]) for start in starts)
    for block in cut_at_line_ends(pieces):
        has_escapes = part.mail.is_in_mailbox and b">From " in block
        yield _ESCAPED_FROM.sub(b"", block) if has_escapes else block


def _html_texts(data: bytes, charset: str, encoding: str, counts: Counter[Remark]) -> Iterator[str]:
    if charset.lower() in _UNDECLARED_CHARSETS:  # Then the page's own declaration counts.
        text = page_text(data, encoding, counts)
    else:
        text = html_text(decode(data, charset, encoding, counts), counts)
    # Web mail puts blocks of PGP into HTML too.
    for block in without_inline_files([text.encode("utf-8", "replace")], counts):
        yield block.decode()


def _plain_texts(
    pieces: Iterator[bytes], parameters: dict[str, str], encoding: str, counts: Counter[Remark]
) -> Iterator[str]:
    charset = parameters.get("charset", "")
    first_piece = next(pieces, b"")
    pieces = chain([first_piece], pieces)
    if first_piece.startswith(_WIDE_MARKS) or _WIDE_CHARSETS.match(charset):
        # The next steps look for ASCII bytes, which UTF-16 does not have.
        pieces = iter([decode(b"".join(pieces), charset, encoding, counts).encode()])
        charset = "utf-8"

    is_flowed = parameters.get("format", "").lower() == "flowed"
    deletes_spaces = parameters.get("delsp", "").lower() == "yes"
    # Files are removed before decoding, since the bytes of yEnc are invalid in most encodings.
    for block in without_inline_files(cut_at_line_ends(pieces), counts):
        text = decode(block, charset, encoding, counts)
        text = re.sub(r"\r++\n?", "\n", text) if "\r" in text else text
        yield unwrap_flowed(text, deletes_spaces) if is_flowed else text
