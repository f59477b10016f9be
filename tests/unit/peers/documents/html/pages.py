"""Reads small pages for the tests."""

from collections import Counter

from peers.documents.html import page_text
from peers.documents.remarks import Remark


def read_page(body: str, css: str = "") -> tuple[str, set[Remark]]:
    """Return the text and the remarks of a page in standards mode."""
    counts = Counter[Remark]()
    text = page_text(f"<!doctype html><style>{css}</style>{body}".encode(), "utf-8", counts)
    return text, set(counts)
