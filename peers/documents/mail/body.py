"""Extracts the text of the parts that make up a mail's body."""

import codecs
import posixpath
import re
from collections import Counter
from collections.abc import Iterator
from itertools import chain

from peers.documents.archive import resolve_link
from peers.documents.encodings import decode
from peers.documents.html import declared_encoding
from peers.documents.html.parsing import parse_html
from peers.documents.html.reader import DocumentReader
from peers.documents.mail.flowed import unwrap_flowed
from peers.documents.mail.inline_files import without_inline_files
from peers.documents.mail.markup import read_markup
from peers.documents.mail.parts import Part
from peers.documents.mail.selection import Body
from peers.documents.mail.transfer import BLOCK_BYTES, cut_at_line_ends, decode_transfer
from peers.documents.remarks import Remark

_ESCAPED_FROM = re.compile(rb"^>(?=>*+From )", re.MULTILINE)
_UNDECLARED_CHARSETS = ("", "us-ascii")
_WIDE_MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)
_WIDE_CHARSETS = re.compile("utf-?16|utf-?32|ucs|unicode$|unicodef", re.IGNORECASE)


def body_texts(body: Body, encoding: str, counts: Counter[Remark]) -> Iterator[str]:
    """Yield the text of each shown part. Plain text of more than a block comes in several pieces."""
    sheets = _index_by_address(body.style_sheets)

    def read_sheet(address: str) -> bytes | None:
        sheet = sheets.get(address) or sheets.get(posixpath.basename(address))
        return None if sheet is None else b"".join(_content(sheet, counts))

    html_reader = DocumentReader(counts, read_sheet)
    for part in body.shown:
        if part.media_type == "text/html":
            html = _decode_html(part, encoding, counts)
            yield _remove_inline_files(html_reader.read(parse_html(html)), counts)
        else:
            yield from _plain_texts(_content(part, counts), part.parameters, encoding, counts)


def _index_by_address(parts: list[Part]) -> dict[str, Part]:
    """Return the parts by each address that a link to them may have (RFC 2557)."""
    index: dict[str, Part] = {}
    for part in parts:
        for content_id in part.headers.texts("content-id"):
            index[resolve_link("", "cid:" + content_id.strip("<>"))] = part
        for location in part.headers.texts("content-location"):
            without_query, _, _ = "".join(location.split()).partition("?")
            address = resolve_link("", without_query)
            index[address] = part
            index.setdefault(posixpath.basename(address), part)  # for a relative link
    return index


def _content(part: Part, counts: Counter[Remark]) -> Iterator[bytes]:
    """Yield a part's content in pieces, without its transfer encoding."""
    return decode_transfer(_stored_blocks(part), part.transfer_encoding, counts)


def _stored_blocks(part: Part) -> Iterator[bytes]:
    """Yield a part's body in blocks, without the escapes of a mailbox."""
    starts = range(part.start, part.end, BLOCK_BYTES)
    pieces = (bytes(part.mail.data[start : min(start + BLOCK_BYTES, part.end)]) for start in starts)
    for block in cut_at_line_ends(pieces):
        has_escapes = part.mail.is_in_mailbox and b">From " in block
        yield _ESCAPED_FROM.sub(b"", block) if has_escapes else block


def _decode_html(part: Part, encoding: str, counts: Counter[Remark]) -> str:
    data = read_markup(_content(part, counts))
    charset = part.parameters.get("charset", "")
    if charset.lower() in _UNDECLARED_CHARSETS:
        charset = declared_encoding(data)
    return decode(data, charset, encoding, counts)


def _remove_inline_files(text: str, counts: Counter[Remark]) -> str:
    """Return the text of HTML without the blocks of PGP that web mail puts there."""
    blocks = without_inline_files([text.encode("utf-8", "replace")], counts)
    return b"".join(blocks).decode()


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
