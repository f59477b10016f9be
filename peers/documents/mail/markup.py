"""Collects the bytes of an HTML part without its embedded pictures, within a limit.

A parsed page takes more than ten times its size, so this limit is what keeps a mail's memory near the mail's own size.
"""

import re
from collections.abc import Iterable

from peers.documents.limits import RefusedError

MAX_HTML_BYTES = 2**22
_PICTURE_START = re.compile(rb"""["'(]data:image/[\w.+-]{1,20};base64,""", re.IGNORECASE)
_MAX_PICTURE_START_BYTES = 40
_BASE64 = re.compile(rb"[A-Za-z0-9+/=\r\n]*+")


def read_markup(pieces: Iterable[bytes]) -> bytes:
    """Join the pieces of an HTML part, which may be cut anywhere. Raises RefusedError."""
    markup = bytearray()
    is_in_picture = False
    for piece in pieces:
        # The beginning of a picture may be divided between two pieces.
        if not is_in_picture:
            piece = bytes(markup[-_MAX_PICTURE_START_BYTES:]) + piece
            del markup[-_MAX_PICTURE_START_BYTES:]

        position = 0
        while position < len(piece):
            if is_in_picture:
                picture = _BASE64.match(piece, position)
                assert picture is not None, "the pattern also matches nothing"
                position = picture.end()
                is_in_picture = position == len(piece)
            else:
                start = _PICTURE_START.search(piece, position)
                end = len(piece) if start is None else start.end()
                markup += piece[position:end]
                position = end
                is_in_picture = start is not None

        if len(markup) > MAX_HTML_BYTES:
            limit = f"{MAX_HTML_BYTES:,} bytes without pictures, the limit for a mail"
            raise RefusedError(f"its HTML has more than {limit}: save it as an .html file")
    return bytes(markup)
