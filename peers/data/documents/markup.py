"""The text of HTML, EPUB and DOCX, by lxml. It builds no tree, and loads no entity, DTD or link."""

import io
import posixpath
import re
import zipfile
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import BinaryIO
from urllib.parse import unquote

from lxml import etree  # pyright: ignore[reportAttributeAccessIssue]

from peers.data.documents.limits import ENCRYPTED, Budget, RefusedError
from peers.data.formats.remarks import Remark
from swarm.text.decoding import describe_binary_file, detect_byte_order_mark, is_encoding

_GUESSED = Remark("texts in an unknown encoding are read as cp1252", "name the right `encoding` in the policy")
_INSERTED = Remark("files that are embedded in a DOCX are left out", "save it again with Word")
_MAX_DEPTH = 1000
_TAG_BYTES = 16
_MAX_LIST_BYTES = 2**22
"""Of an archive's lists of parts, which are the only trees."""
_DECLARED = re.compile(rb"""<(?:meta|\?xml)[^<>]*?(?:charset|encoding)\s*=\s*["']?([\w.:-]+)""", re.IGNORECASE)
_WIDER = {"iso-8859-1": "cp1252", "gb2312": "gb18030", "shift_jis": "cp932", "ks_c_5601-1987": "cp949"}
"""Programs declare the first encoding, and write the second."""
_SPACES = re.compile(r"[ \t\r\n\f]+")
_GAPS = ("", " ", "\t", "\n", "\n\n")
_GAP_AT = {
    **dict.fromkeys(("td", "th", "tc", "tab", "ptab"), "\t"),
    **dict.fromkeys(("br", "cr", "tr", "li", "dt", "dd", "div", "caption", "figcaption", "summary", "address"), "\n"),
    **dict.fromkeys(("p", "pre", "title", "h1", "h2", "h3", "h4", "h5", "h6", "hr", "table", "tbl", "ul"), "\n\n"),
    **dict.fromkeys(("ol", "blockquote", "section", "article", "aside", "header", "footer", "main", "center"), "\n\n"),
}
_UNSEEN_HTML = frozenset(("script", "style", "template", "noscript", "iframe", "svg", "nav", "select", "del", "xml"))
_UNSEEN_WORD = frozenset(("del", "moveFrom", "pPr", "rPrChange", "Fallback"))
"""Tracked deletions, settings, and the second copy of a text box."""


class _Html:
    """A parser's target that collects the visible text. Of several gaps between two words, the widest counts."""

    def __init__(self, unseen: frozenset[str]) -> None:
        self._unseen = unseen
        self._text = io.StringIO()
        self._gap = ""
        self.opened = Counter[str]()
        self.hidden = [False]
        """For each open element."""

    def start(self, tag: str, attributes: Mapping[str, str]) -> None:
        if len(self.hidden) > _MAX_DEPTH:
            raise RefusedError(f"its elements are nested more than {_MAX_DEPTH:,} deep")
        name = tag.rpartition("}")[2]
        is_hidden = "hidden" in attributes or "display:none" in attributes.get("style", "").replace(" ", "")
        self.hidden.append(self.hidden[-1] or is_hidden or name in self._unseen)
        self._pass(name, 1)

    def end(self, tag: str) -> None:
        self._pass(tag.rpartition("}")[2], -1)
        self.hidden.pop()

    def _pass(self, name: str, step: int) -> None:
        self.opened[name] += step
        if name in _GAP_AT and not self.hidden[-1]:
            is_in_cell = name == "p" and self.opened["tc"]  # each cell of Word holds a paragraph
            self._gap = max(self._gap, " " if is_in_cell else _GAP_AT[name], key=_GAPS.index)

    def data(self, text: str) -> None:
        if self.hidden[-1]:
            return
        words = text if self.opened["pre"] else (text := _SPACES.sub(" ", text)).strip(" ")
        self._gap = self._gap or " " * (text[:1] != words[:1])
        if words:
            self._text.write(self._gap + words)
            self._gap = " " * (text[-1] != words[-1])

    def close(self) -> str:
        return self._text.getvalue().replace("\xad", "").strip()


class _Word(_Html):
    """Word has its text in `t`. Other elements hold codes of fields, and positions of drawings."""

    def start(self, tag: str, attributes: Mapping[str, str]) -> None:
        super().start(tag, {})
        if tag.endswith("}noBreakHyphen"):
            super().data("-")
        elif tag.endswith("}vanish") and {"0", "false", "off"}.isdisjoint(attributes.values()):
            self.hidden[-3] = True  # the run around these properties

    def data(self, text: str) -> None:
        if self.opened["t"]:
            super().data(text)


def decoded(data: bytes, declared: str, encoding: str, counts: Counter[Remark]) -> str:
    """UTF-8 goes before the declared encoding, which is often wrong, and that goes before the policy's."""
    marked, skipped = detect_byte_order_mark(data)
    first = marked if skipped else "" if data.isascii() else "utf-8"  # Japanese mail looks like ASCII
    for name in filter(is_encoding, (first, _WIDER.get(declared.lower(), declared), encoding, "ascii")):
        with suppress(UnicodeError):
            return data[skipped:].decode(name)
    text = data.decode("utf-8", "ignore")
    if len(text.encode()) - len(text) > len(data) - len(text.encode()):  # UTF-8 with a few damaged characters
        return data.decode("utf-8", "replace")
    counts[_GUESSED] += 1
    return data.decode("cp1252", "replace")


def html_text(html: str, unseen: frozenset[str] = _UNSEEN_HTML) -> str:
    parser = etree.HTMLParser(target=_Html(unseen), encoding="utf-8", huge_tree=True)
    return etree.fromstring(html.encode("utf-8", "replace") or b" ", parser)


def page_text(data: bytes, encoding: str, counts: Counter[Remark], unseen: frozenset[str] = _UNSEEN_HTML) -> str:
    declared = _DECLARED.search(data, 0, 4096)
    # A declaration that can be read as ASCII is not in UTF-16, whatever it says.
    html = decoded(data, declared[1].decode().lower().replace("utf-16", "utf-8") if declared else "", encoding, counts)
    if (what := describe_binary_file(data)) or "\0" in html[:4096]:
        raise RefusedError(f"no HTML, but {what or 'binary data'}")
    return html_text(html, unseen)


class _Archive:
    def __init__(self, file: BinaryIO) -> None:
        if file.read(4) == b"\xd0\xcf\x11\xe0":
            raise RefusedError("it is encrypted, or in Word's old format: save it as .docx without a password")
        self._budget = Budget(file)
        self._zip = zipfile.ZipFile(file)

    def read(self, name: str) -> bytes:
        entry = self._zip.getinfo(name)
        if entry.flag_bits & 1:
            raise RefusedError(ENCRYPTED)
        if entry.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED):
            raise ValueError("zipfile unpacks other methods without a limit")
        self._budget.spend(entry.file_size)
        with self._zip.open(entry) as part:
            data = part.read(entry.file_size)  # the stated size may be a lie
        self._budget.spend(max(0, _TAG_BYTES * data.count(b"<") - len(data)))  # tags take the time, however short
        return data

    def listed(self, name: str, tag: str) -> list[Mapping[str, str]]:
        """The attributes of a part's elements with this tag; none if there is no such part."""
        data = self.read(name) if name in self._zip.NameToInfo else b"<none/>"
        if len(data) > _MAX_LIST_BYTES:
            raise RefusedError(f"its list of parts has more than {_MAX_LIST_BYTES:,} bytes")
        root = etree.fromstring(data.lstrip(), etree.XMLParser(resolve_entities=False))
        return [each.attrib for each in root.iter(f"{{*}}{tag}")]


def docx_text(file: BinaryIO, counts: Counter[Remark]) -> str:
    """The body with tables and text boxes, then the notes. Headers, footers and comments are not read."""
    archive = _Archive(file)
    (body,) = (e["Target"] for e in archive.listed("_rels/.rels", "Relationship") if e["Type"].endswith("Document"))
    folder, name = posixpath.split(body.lstrip("/"))
    related = archive.listed(_inside(folder, f"_rels/{name}.rels"), "Relationship")
    counts[_INSERTED] += sum(each["Type"].endswith("/aFChunk") for each in related)
    notes = [each["Target"] for each in related if each["Type"].endswith(("/footnotes", "/endnotes"))]
    texts: list[str] = []
    for part in (name, *notes):
        parser = etree.XMLParser(target=_Word(_UNSEEN_WORD), resolve_entities="internal", huge_tree=True)
        texts.append(etree.fromstring(archive.read(_inside(folder, part)), parser))
    return "\n\n".join(filter(None, texts))


def epub_text(file: BinaryIO, counts: Counter[Remark]) -> str:
    """The chapters in reading order, without the title that each repeats."""
    archive = _Archive(file)
    package = archive.listed("META-INF/container.xml", "rootfile")[0]["full-path"]
    items = {item["id"]: item for item in archive.listed(package, "item")}
    spine = (items[each["idref"]] for each in archive.listed(package, "itemref"))
    names = [_inside(posixpath.dirname(package), item["href"]) for item in spine if "image/" not in item["media-type"]]
    # Books without DRM may still encrypt their fonts.
    if {unquote(each["URI"]) for each in archive.listed("META-INF/encryption.xml", "CipherReference")} & set(names):
        raise RefusedError(ENCRYPTED)
    chapters = (page_text(archive.read(name), "", counts, _UNSEEN_HTML | {"title"}) for name in names)
    return "\n\n".join(filter(None, chapters))


def _inside(folder: str, link: str) -> str:
    return posixpath.normpath(posixpath.join(folder, unquote(link))).lstrip("/")
