"""Parses the headers of a mail or of one of its parts, and decodes their values.

Python's `email` ends the headers at the first broken line, which makes text of all later ones, including Bcc. Here they
end at the empty line, and broken lines are skipped.
"""

import binascii
import re
from collections import Counter
from dataclasses import dataclass, field
from urllib.parse import unquote

from peers.documents.encodings import decode
from peers.documents.limits import RefusedError
from peers.documents.mail.transfer import decode_base64
from peers.documents.remarks import Remark

MAX_HEADER_BYTES = 2**20
MAX_HEADER_LINES = 10_000
KNOWN_HEADER = re.compile(
    rb"""^(?:from|to|cc|bcc|subject|date|sender|reply-to|message-id|received|return-path|delivered-to|mime-version
    |status|newsgroups|(?:content|x)-[\w-]{1,80})[ \t]{0,8}:|^content-(?:type|disposition|transfer)\b""",
    re.IGNORECASE | re.MULTILINE | re.VERBOSE,
)
"""Tells headers from other text in which a line begins with a word and a colon."""

_HEADER = re.compile(rb"([!-9;-~]++)[ \t]*+:")
_CONTENT_HEADER_WITHOUT_COLON = re.compile(rb"(content-(?:type|disposition|transfer-encoding))[ =;]", re.IGNORECASE)
_EMPTY_LINE = re.compile(rb"^\r*\n", re.MULTILINE)
_PARAMETER = re.compile(
    r"""(?<![\w*-]) (?P<name>[\w-]++) (?:\*(?P<section>\d{1,4}))? (?P<is_encoded>\*)? \s*+ = \s*+
    (?: "(?P<quoted>(?:[^"\\]|\\.)*+)"? | (?P<bare>[^;\s]*+) )""",
    re.VERBOSE,
)
_ENCODED_WORD = re.compile(rb"=\?([^?\s*]{0,60})(?:\*[\w-]{0,40})?\?([bq])\?([^?]*+)\?=", re.IGNORECASE)


@dataclass
class Headers:
    """The headers of a mail or a part, with their names in lower case and their values on one line."""

    values: dict[str, list[bytes]] = field(default_factory=dict[str, list[bytes]])
    broken_lines: int = 0

    def __contains__(self, name: str) -> bool:
        return name in self.values

    def first(self, name: str) -> bytes:
        """Return the value of the first header of this name, or empty bytes."""
        return self.values[name][0] if name in self.values else b""

    def texts(self, name: str) -> list[str]:
        """Return the values of all headers of this name, with one character for each byte."""
        return [value.decode("latin-1") for value in self.values.get(name, [])]

    def add(self, other: Headers) -> None:
        """Append further headers."""
        self.broken_lines += other.broken_lines
        for name, values in other.values.items():
            self.values.setdefault(name, []).extend(values)


def parse_headers(data: bytearray, start: int, end: int) -> tuple[Headers, int]:
    """Return the headers at the beginning of `data[start:end]`, and where the body begins.

    Raises:
        RefusedError: The headers exceed a limit.
    """
    search_end = min(end, start + MAX_HEADER_BYTES)
    empty_line = _EMPTY_LINE.search(data, start, search_end)
    headers_end, body_start = empty_line.span() if empty_line else (search_end, search_end)
    if headers_end == start:
        return Headers(), body_start
    if not KNOWN_HEADER.search(data[start:headers_end]):
        return Headers(), start

    is_too_long = empty_line is None and search_end < end
    if is_too_long or data.count(b"\n", start, headers_end) > MAX_HEADER_LINES:
        limit = f"{MAX_HEADER_BYTES:,} bytes or {MAX_HEADER_LINES:,} lines"
        raise RefusedError(f"its headers have more than {limit}: save its text as .txt")

    headers = Headers()
    lines_by_header: list[tuple[str, list[bytes]]] = []
    current_lines: list[bytes] = []
    for line in bytes(data[start:headers_end]).splitlines():
        if line.startswith((b" ", b"\t")) or not line:
            current_lines.append(line)
        elif header := _HEADER.match(line) or _CONTENT_HEADER_WITHOUT_COLON.match(line):
            current_lines = [line[header.end() :]]
            lines_by_header.append((header[1].decode().lower(), current_lines))
        elif not line.startswith((b"From ", b">From ")):  # Forwarding leaves separators of mailboxes among the headers.
            headers.broken_lines += 1
            current_lines = _lines_continued_by(line, lines_by_header, current_lines)

    for name, lines in lines_by_header:
        headers.values.setdefault(name, []).append(b"".join(lines).strip())
    return headers, body_start


def _lines_continued_by(
    broken_line: bytes, lines_by_header: list[tuple[str, list[bytes]]], current_lines: list[bytes]
) -> list[bytes]:
    """Return the list that collects the lines after a broken one.

    A parameter that has lost its indent still belongs to its header, because it may mark an attachment. Any other
    broken line is dropped together with its continuation, which must not end up in the subject.
    """
    if lines_by_header and lines_by_header[-1][0].startswith("content-") and b"=" in broken_line:
        current_lines.append(b" " + broken_line)
        return current_lines
    return []


def parse_parameters(value: str) -> dict[str, str]:
    """Return the parameters of a header such as Content-Type, also those that RFC 2231 has split or encoded."""
    sections_by_name: dict[str, dict[int, str]] = {}
    for parameter in _PARAMETER.finditer(value):
        section = int(parameter["section"] or 0)
        text = parameter["bare"] or re.sub(r"\\(.)", r"\1", parameter["quoted"] or "")
        if parameter["is_encoded"]:
            without_charset_and_language = text.split("'", 2)[-1]
            text = unquote(without_charset_and_language, "latin-1")
        sections = sections_by_name.setdefault(parameter["name"].lower(), {})
        sections[section] = sections.get(section) or text

    parameters: dict[str, str] = {}
    for name, sections in sections_by_name.items():
        parameters[name] = "".join(sections[section] for section in sorted(sections))
    return parameters


def decode_header(value: bytes, charset: str, encoding: str, counts: Counter[Remark]) -> str:
    """Return the text of a header such as Subject, on one line.

    Args:
        value: The header's value, which may have encoded words (RFC 2047) and raw bytes.
        charset: The declared encoding of the raw bytes.
        encoding: The policy's encoding.
        counts: Receives the remarks.
    """
    if charset.lower().startswith(("utf-16", "utf-32")):  # impossible in a header
        charset = ""

    texts: list[str] = []
    for word_charset, data in _split_encoded_words(value):
        if word_charset is not None:
            texts.append(decode(bytes(data), word_charset, encoding, counts))
        elif data.isascii() and b"\x1b" not in data:
            texts.append(data.decode())
        else:
            texts.append(decode(bytes(data), charset, encoding, counts))
    text = "".join(texts).replace("\N{ZERO WIDTH NO-BREAK SPACE}", "")
    return re.sub(r"[ \t\r\n]+", " ", text).strip()


def _split_encoded_words(value: bytes) -> list[tuple[str | None, bytearray]]:
    """Return the pieces of a header, each with its declared encoding, or with None if it is not an encoded word.

    Neighbours in the same encoding are joined, because some programs split a character between two words.
    """
    pieces: list[tuple[str | None, bytearray]] = []
    position = 0
    for word in _ENCODED_WORD.finditer(value):
        gap = value[position : word.start()]
        position = word.end()
        if gap.strip():
            pieces.append((None, bytearray(gap)))

        charset = word[1].decode("latin-1").lower()
        is_base64 = word[2].lower() == b"b"
        data = decode_base64(word[3]) if is_base64 else binascii.a2b_qp(word[3], header=True)
        if pieces and pieces[-1][0] == charset and not charset.endswith("utf-7"):  # whose words end implicitly
            pieces[-1][1].extend(data)
        else:
            pieces.append((charset, bytearray(data)))
    pieces.append((None, bytearray(value[position:])))
    return pieces
