"""Extracts the text of an EPUB: its chapters in reading order, each as its own style sheets show it."""

import posixpath
from collections import Counter, deque
from collections.abc import Mapping
from typing import BinaryIO

from peers.documents.archive import Archive, resolve_link
from peers.documents.html import declared_encoding, decode_page
from peers.documents.html.parsing import parse_html, xhtml_as_html
from peers.documents.html.reader import DocumentReader
from peers.documents.limits import ENCRYPTED, RefusedError
from peers.documents.remarks import Remark

UNLINKED = Remark("pages of an EPUB outside its reading order, to which no chapter links, are left out")
NOT_HTML = Remark("chapters of an EPUB that are missing, or are neither HTML nor a photograph, are left out")

_HTML_TYPES = ("application/xhtml+xml", "text/html", "text/x-oeb1-document", "application/x-dtbook+xml")
_MAX_FALLBACKS = 8

Item = Mapping[str, str]
"""The attributes of a file in the manifest."""


def epub_text(file: BinaryIO, counts: Counter[Remark]) -> str:
    """Return the chapters, followed by the pages that only their links lead to, such as notes."""
    book = _Book(Archive(file), counts)
    texts = [book.read(name) for name in book.chapters]
    while book.linked:
        texts.append(book.read(book.linked.popleft()))

    for name in list(book.unlinked):
        if book.has_text(name):  # most are covers
            counts[UNLINKED] += 1
    return "\n\n".join(filter(None, texts))


class _Book:
    def __init__(self, archive: Archive, counts: Counter[Remark]) -> None:
        self.chapters: list[str] = []
        self.linked = deque[str]()
        """The non-linear pages that a reader can reach and that are still to be read."""
        self.unlinked: set[str] = set()
        self._archive = archive
        self._counts = counts
        self._reader = DocumentReader(counts, self._read_sheet)
        # Books without DRM may still encrypt their fonts.
        references = archive.listed("META-INF/encryption.xml", "CipherReference")
        self._encrypted = {resolve_link("", reference["URI"]) for reference in references}
        self._read_spine(archive.listed("META-INF/container.xml", "rootfile")[0]["full-path"])

    def _read_spine(self, package: str) -> None:
        items = {item["id"]: item for item in self._archive.listed(package, "item") if "id" in item}
        for reference in self._archive.listed(package, "itemref"):
            item = _html_item(items, reference.get("idref", ""))
            media_type = item.get("media-type", "")
            name = resolve_link(posixpath.dirname(package), item.get("href", "").partition("#")[0])
            if name in self._encrypted:
                raise RefusedError(ENCRYPTED)
            if media_type.startswith("image/") and "svg" not in media_type:
                continue

            if media_type not in _HTML_TYPES or name not in self._archive:
                self._counts[NOT_HTML] += 1
            elif reference.get("linear", "").strip().lower() == "no":
                self.unlinked.add(name)
            else:
                self.chapters.append(name)
        self.unlinked.difference_update(self.chapters)

    def read(self, name: str) -> str:
        """Return the text of a page, without the title that all pages repeat."""
        text = self._text(name, self._reader, self._counts)
        for link in self._reader.links:
            target = resolve_link(posixpath.dirname(name), link.partition("#")[0])
            if target in self.unlinked:
                self.unlinked.remove(target)
                self.linked.append(target)
        return text

    def has_text(self, name: str) -> bool:
        ignored_counts = Counter[Remark]()
        return bool(self._text(name, DocumentReader(ignored_counts), ignored_counts))

    def _text(self, name: str, reader: DocumentReader, counts: Counter[Remark]) -> str:
        data = self._archive.read(name)
        xhtml = decode_page(data, declared_encoding(data), "", counts)
        # XML has no quirks mode.
        page = parse_html("<!DOCTYPE html>" + xhtml_as_html(xhtml))
        return reader.read(page, posixpath.dirname(name))

    def _read_sheet(self, name: str) -> bytes | None:
        is_readable = name in self._archive and name not in self._encrypted
        return self._archive.read(name) if is_readable else None


def _html_item(items: Mapping[str, Item], item_id: str) -> Item:
    """Return an item, or the HTML that the book offers in its place."""
    first = item = items.get(item_id, {})
    for _ in range(_MAX_FALLBACKS):
        if item.get("media-type") in _HTML_TYPES:
            return item
        item = items.get(item.get("fallback", ""), {})
    return first
