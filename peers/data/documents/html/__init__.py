"""Extracts the text that a browser shows of an HTML page."""

from collections import Counter

from peers.data.documents import markup
from peers.data.formats.remarks import Remark


def html_text(html: str, counts: Counter[Remark]) -> str:
    """Return the text that a reader sees of a page that is already decoded."""
    return markup.html_text(html)
