"""Tests the limit on a mail's HTML, which does not count embedded pictures."""

import pytest

from peers.documents.limits import RefusedError
from peers.documents.mail.markup import MAX_HTML_BYTES, read_markup

PAGE = b"""<p>One <img src="data:image/png;base64,%s"> two <i style='background:url(DATA:image/gif;base64,%s)'>three"""


def test_pictures_are_dropped_wherever_the_pieces_are_cut() -> None:
    page = PAGE % (b"iVBORw0K\r\nGgo+/A==", b"R0lGODlh")

    for size in range(1, len(page)):
        pieces = [page[first : first + size] for first in range(0, len(page), size)]
        assert read_markup(pieces) == PAGE % (b"", b"")


def test_limit_counts_markup_but_no_pictures() -> None:
    letters = b"A" * MAX_HTML_BYTES

    assert read_markup([PAGE % (letters, b"")]) == PAGE % (b"", b"")
    with pytest.raises(RefusedError, match="4,194,304 bytes without pictures"):
        read_markup([b"<p>", letters])
