"""Splits an mbox into its mails, with one mail in memory at a time.

A line such as "From ann@example.org Mon Jan  1 09:00:00 2024" begins each mail. Most programs escape every other line
that begins with "From ", but not all do, so a line must also look like a separator. Python's `mailbox` takes any such
line for one, needs a path, and reads a mail of any size.
"""

import codecs
import re
from collections.abc import Iterator
from dataclasses import dataclass

from peers.documents.limits import MAX_BYTES
from peers.documents.mail.headers import KNOWN_HEADER, MAX_HEADER_BYTES

_LOOKAHEAD_BYTES = 2**14
"""How much of what follows a line is examined to decide whether it is a separator."""

_DATED_SEPARATOR = re.compile(
    rb"""From\ [^\n]{0,200}?
    \b(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun)\ +(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)\ +\d\d?
    \ +\d\d?:\d\d(?::\d\d)?(?:\ +[A-Z0-9+-]{1,8}){0,2}\ +\d{4}(?:\ [A-Z0-9+-]{1,8})?[ \r]*\n""",
    re.VERBOSE,
)
_UNUSUAL_SEPARATOR = re.compile(
    rb"""From\ (?:
        (?:-|MAILER-DAEMON|[^\s@]{0,100}@\S{1,100})(?:\ [^\n]{0,100})?  # a sender, and a date in any form or none
        | \S{1,100}\ [^\n]{0,40}\d:\d\d:\d\d[^\n]{0,40}  # a user's name and a time with seconds
        | [a-z0-9._-]{0,32}  # a user's name alone, or nothing
    )[ \r]*\n""",
    re.VERBOSE,
)
_POSSIBLE_SEPARATOR = re.compile(rb"\n(?=From )")
_HEADER_NAME = re.compile(rb"[!-9;-~]{1,80}:")
_EMPTY_LINE = re.compile(rb"\n\r*\n")
_CONTENT_LENGTH = re.compile(rb"\nContent-Length:[ \t]*(\d{1,10})[ \t\r]*\n", re.IGNORECASE)
_LINE_ENDS = re.compile(rb"[\r\n]{0,8}")
_TEXT = re.compile(rb"\S")


@dataclass
class StoredMail:
    """The bytes of one mail."""

    data: bytearray
    offset: int = 0
    """Where the mail begins in its file."""
    is_in_mailbox: bool = False
    """If so, ">" was put before the lines of its body that begin with "From "."""
    is_too_large: bool = False
    """If so, `data` has only the mail's beginning."""


class _Window:
    """The bytes of a stream that have been read and not yet taken."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks = chunks
        self.data = bytearray()
        self.offset = 0
        """Where `data` begins in the stream."""

    def fill(self, size_bytes: int) -> bool:
        """Read until the window has this many bytes. Return False if the stream ends before that."""
        while len(self.data) < size_bytes:
            chunk = next(self._chunks, None)
            if chunk is None:
                return False
            self.data += chunk
        return True

    def take(self, size_bytes: int) -> bytearray:
        """Remove the first bytes and return them. Only the smaller side is copied."""
        self.offset += size_bytes
        if 2 * size_bytes < len(self.data):
            taken = self.data[:size_bytes]
            del self.data[:size_bytes]
        else:
            taken = self.data
            self.data = taken[size_bytes:]
            del taken[size_bytes:]
        return taken


def split_mailbox(chunks: Iterator[bytes]) -> Iterator[StoredMail]:
    """Yield each mail with its separator line. Text before the first separator is taken for a mail too."""
    window = _Window(chunks)
    window.fill(len(codecs.BOM_UTF8))
    if window.data.startswith(codecs.BOM_UTF8):
        window.take(len(codecs.BOM_UTF8))
    while _skip_white_space(window):
        yield _take_mail(window)


def _skip_white_space(window: _Window) -> bool:
    """Advance to the next mail. Return False if there is none."""
    while window.fill(1):
        text = _TEXT.search(window.data)
        if text is not None:
            window.take(text.start())
            return True
        window.take(len(window.data))
    return False


def _take_mail(window: _Window) -> StoredMail:
    """Remove the mail at the window's beginning and return it."""
    offset = window.offset
    end = _declared_end(window)
    if end is None:
        end = _find_end(window)
    if end is not None and end <= MAX_BYTES:
        return StoredMail(window.take(end), offset, is_in_mailbox=True)

    beginning = window.data[: 2 * MAX_HEADER_BYTES]
    while end is None:
        window.take(MAX_BYTES)
        end = _find_end(window)
    window.take(end)
    return StoredMail(beginning, offset, is_in_mailbox=True, is_too_large=True)


def _declared_end(window: _Window) -> int | None:
    """Return where the first mail ends by its Content-Length, if it has one and the next mail does begin there.

    Programs that write this header escape nothing, so an attached mailbox has real separators in it.
    """
    window.fill(_LOOKAHEAD_BYTES)
    empty_line = _EMPTY_LINE.search(window.data, 0, _LOOKAHEAD_BYTES)
    if empty_line is None:
        return None
    declared = _CONTENT_LENGTH.search(window.data, 0, empty_line.end())
    if declared is None:
        return None
    body_end = empty_line.end() + int(declared[1])
    if body_end > MAX_BYTES:
        return None

    window.fill(body_end + _LOOKAHEAD_BYTES)
    line_ends = _LINE_ENDS.match(window.data, body_end)
    if line_ends is None or body_end > len(window.data):
        return None
    end = line_ends.end()
    return end if end == len(window.data) or _is_separator(window.data, end) else None


def _find_end(window: _Window) -> int | None:
    """Return where the next separator begins or the stream ends, or None if that is far beyond a mail's limit."""
    searched = 0
    while searched <= MAX_BYTES:
        has_more = window.fill(searched + 2 * _LOOKAHEAD_BYTES)
        search_end = len(window.data) - _LOOKAHEAD_BYTES if has_more else len(window.data)
        while line_end := _POSSIBLE_SEPARATOR.search(window.data, searched, search_end + len(b"From ")):
            searched = line_end.end()
            if _is_separator(window.data, searched):
                return searched
        if not has_more:
            return len(window.data)
        searched = search_end
    return None


def _is_separator(data: bytearray, start: int) -> bool:
    """Return whether a mail begins here. The less usual the line, the more evidence its surroundings must give."""
    dated = _DATED_SEPARATOR.match(data, start)
    if dated is not None:
        follows_empty_line = data.endswith((b"\n\n", b"\n\r\n"), 0, start)
        return follows_empty_line or _count_known_headers(data, dated.end()) >= 1
    unusual = _UNUSUAL_SEPARATOR.match(data, start)
    return unusual is not None and _count_known_headers(data, unusual.end()) >= 2


def _count_known_headers(data: bytearray, start: int) -> int:
    """Return how many well-known headers the paragraph at `start` has, or 0 if it does not begin with a header."""
    if not _HEADER_NAME.match(data, start):
        return 0
    end = start + _LOOKAHEAD_BYTES
    # Stopping at the next candidate means that no byte is examined twice.
    for limit in (_POSSIBLE_SEPARATOR, _EMPTY_LINE):
        if found := limit.search(data, start, end):
            end = found.start()
    return len(KNOWN_HEADER.findall(data, start, end))
