"""Removes the files that stand within the text of a mail: uuencode, yEnc, BinHex, PGP, keys and returned mail.

They are found in quotations too. The patterns begin with the line break before a line, which makes searching fast.
"""

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from peers.documents.remarks import Remark

ATTACHED = Remark("attachments and encrypted parts of mail are left out", is_routine=True)

_LINE_START = rb"\n[> \t]*+"
_LINE_END = rb"[ \t\r]*+(?![^\n])"
_ANY_LINE = rb"[^\n]*+"
_UUENCODED_LINE = rb"[!-`][ -`]*+"
_FULL_UUENCODED_LINE = rb"M[!-`]{60}"
_LINE_WITHOUT_SPACES = rb"[!-~]*+"
_ARMOR_HEADER = rb"(?:Version|Comment|Charset|Hash|MessageID|Proc-Type|DEK-Info): [^\n]*+"
_ARMOR_LABEL = rb"(?:PGP (?!SIGNED)|[A-Z0-9 ]{0,30}(?:KEY|CERTIFICATE|PKCS7|CMS))[A-Z0-9 ,/]{0,40}"


class _Kind(NamedTuple):
    """A way to put a file into text."""

    first_line: bytes
    data_lines: re.Pattern[bytes]
    """Matches as many lines as look like data. They are removed if the last line is missing."""
    last_line: re.Pattern[bytes] | None


def _define(first_line: bytes, data_line: bytes, last_line: bytes | None = None) -> _Kind:
    data_lines = re.compile(rb"(?:%s(?:%s)%s)*+" % (_LINE_START, data_line, _LINE_END))
    if last_line is None:
        return _Kind(first_line, data_lines, None)
    return _Kind(first_line, data_lines, re.compile(rb"%s(?:%s)%s" % (_LINE_START, last_line, _LINE_END)))


_KINDS = {
    "uuencode": _define(
        # The next line is checked, because a sentence may begin with "begin 600".
        rb"begin(?:-base64)? [0-7]{3,4} [^\n]++(?=(?:\n\r?)?%s(?:%s|[A-Za-z0-9+/=-]++)%s)"
        % (_LINE_START, _UUENCODED_LINE, _LINE_END),
        _UUENCODED_LINE + b"|" + _LINE_WITHOUT_SPACES,
        rb"end|====",
    ),
    "continued_uuencode": _define(  # in a later mail of several
        rb"(?=M[!-`]{0,59}[!-,.-@])%s(?=\r?%s%s%s)"
        % (_FULL_UUENCODED_LINE, _LINE_START, _FULL_UUENCODED_LINE, _LINE_END),
        _UUENCODED_LINE + b"|end",
    ),
    "yenc": _define(rb"=ybegin [^\n]*+", _ANY_LINE, rb"=yend [^\n]*+"),
    "binhex": _define(
        rb"\(This file must be converted with BinHex[^\n]*+", _LINE_WITHOUT_SPACES, rb"[!-9;-~]*+:|:\S+:"
    ),
    "armor": _define(
        rb"(?:- )?-----BEGIN %s-----[^\n]*+" % _ARMOR_LABEL,
        _ARMOR_HEADER + b"|" + _LINE_WITHOUT_SPACES,
        rb"(?:- )?-----END %s-----" % _ARMOR_LABEL,
    ),
    "returned_mail": _define(  # in the delivery reports of qmail, Exim and sendmail
        rb"-{3,10} (?:Below this line is a copy of the message|This is a copy of (?:the|your) message"
        rb"|(?:Unsent|Original) message follows)",
        _ANY_LINE,
    ),
}
_FIRST_LINES = b"|".join(b"(?P<%s>%s)" % (name.encode(), kind.first_line) for name, kind in _KINDS.items())
_FIRST_LINE = re.compile(rb"%s(?:%s)[^\n]*+" % (_LINE_START, _FIRST_LINES))

_SIGNED_TEXT_MARK = b"-----BEGIN PGP SIGNED MESSAGE-----"
_SIGNED_TEXT_HEADERS = re.compile(
    rb"%s(?:- )?%s\r?(?:%s%s)*+" % (_LINE_START, _SIGNED_TEXT_MARK, _LINE_START, _ARMOR_HEADER)
)
_DASH_ESCAPE = re.compile(rb"\n- (?=-|From )")


def without_inline_files(blocks: Iterable[bytes], counts: Counter[Remark]) -> Iterator[bytes]:
    """Yield each block of a text without the files in it, and count those. A file may span several blocks."""
    open_kind: _Kind | None = None
    for block in blocks:
        text = b"\n" + block
        if _SIGNED_TEXT_MARK in text:
            text = _SIGNED_TEXT_HEADERS.sub(b"", text)
            text = _DASH_ESCAPE.sub(b"\n", text)
        kept, open_kind = _remove_files(text, open_kind, counts)
        yield kept.removeprefix(b"\n")


def _remove_files(text: bytes, open_kind: _Kind | None, counts: Counter[Remark]) -> tuple[bytes, _Kind | None]:
    """Return a block without its files, and the kind of the file that is unfinished at its end, if there is one."""
    kept: list[bytes] = []
    position = 0
    kinds_without_last_line: set[_Kind] = set()  # Searching for that line again would take quadratic time.
    while True:
        if open_kind is None:
            first_line = _FIRST_LINE.search(text, position)
            if first_line is None:
                kept.append(text[position:])
                return b"".join(kept), None
            counts[ATTACHED] += 1
            kept.append(text[position : first_line.start()])
            position = first_line.end()
            open_kind = _KINDS[first_line.lastgroup or ""]

        last_line = None
        if open_kind.last_line is not None and open_kind not in kinds_without_last_line:
            last_line = open_kind.last_line.search(text, position)
        if last_line is not None:
            position = last_line.end()
        else:
            kinds_without_last_line.add(open_kind)
            data_lines = open_kind.data_lines.match(text, position)
            position = data_lines.end() if data_lines else position
            if position >= len(text) - 1:  # at most the final line break is left
                return b"".join(kept), open_kind
        open_kind = None
