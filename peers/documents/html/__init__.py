"""Extracts the text that a browser on a desktop screen shows of an HTML page. Nothing is fetched, and no script runs.

`parsing.py` builds the tree, `css/` gives each element its style, and `reader.py` writes the text that is left visible.
"""

import re
from collections import Counter

import webencodings

from peers.documents.encodings import decode
from peers.documents.html import direction, remarks
from peers.documents.html.parsing import Page, parse_html, xhtml_as_html
from peers.documents.html.reader import DocumentReader
from peers.documents.html.writer import TextWriter
from peers.documents.limits import RefusedError
from peers.documents.remarks import Remark
from swarm.text.decoding import describe_binary_file

_HEAD_SIZE = 2**16
"""How far a declaration is looked for. The standard asks for 1,024 bytes, but browsers also obey a later one."""
_XML_ENCODING = re.compile(rb"""\s*<\?xml[^>]*?encoding\s*=\s*["']([^"'>]+)""")
_META_OR_INERT = re.compile(
    rb"<!--.*?(?:-->|\Z)|<script[\s>].*?(?:</script|\Z)|(?P<meta><meta[\s/][^<>]*)", re.IGNORECASE | re.DOTALL
)
_CHARSET = re.compile(r"""charset\s*=\s*["']?\s*([^\s"';]+)""", re.IGNORECASE)
_XHTML = re.compile(r"""\A\s*<\?xml\s|<html\s[^<>]*xmlns\s*=\s*["']http://www\.w3\.org/1999/xhtml""")
_HIDING_CODE = re.compile(r"style|hid|class|remove|replace|inner|textContent|Attribute|\.css\b", re.IGNORECASE)
"""Words of which a script uses at least one to take text off a page, unless it is obfuscated."""
_VISUAL_HEBREW = "iso-8859-8"


def page_text(data: bytes, encoding: str, counts: Counter[Remark]) -> str:
    """Return the title and the visible text of an HTML file. `encoding` is the policy's, or an empty string."""
    label = declared_encoding(data)
    standard_encoding = webencodings.lookup(label)
    may_be_visual = standard_encoding is not None and standard_encoding.name == _VISUAL_HEBREW
    # `decode` leaves out Hebrew that is stored backwards, but not in this wider encoding.
    html = decode_page(data, "windows-1255" if may_be_visual else label, encoding, counts)
    page = parse_html(xhtml_as_html(html) if _XHTML.search(html, 0, _HEAD_SIZE) else html)
    del html

    text = DocumentReader(counts).read(page)
    if text and not counts[remarks.SHOWN_BY_SCRIPT] and _may_hide_by_script(page):
        counts[remarks.SCRIPT_NOT_RUN] += 1
    if may_be_visual and not direction.is_logical_hebrew(text):
        text = direction.from_visual_order(text)

    writer = TextWriter()
    if title_element := page.tree.css_first("head > title"):
        writer.write(title_element.text())
    title = writer.text()
    is_repeated = text.startswith(f"{title}\n") or text == title
    return text if not title or is_repeated else f"{title}\n\n{text}".rstrip()


def _may_hide_by_script(page: Page) -> bool:
    for script in page.tree.tags("script"):
        is_data = "json" in (script.attributes.get("type") or "")
        if not is_data and ("src" in script.attributes or _HIDING_CODE.search(script.text())):
            return True
    return False


def decode_page(data: bytes, label: str, encoding: str, counts: Counter[Remark]) -> str:
    """Return the markup of a file, or raise RefusedError if it is no text."""
    if what := describe_binary_file(data):
        raise RefusedError(f"no HTML, but {what}: correct its ending, or move it out of the folder")
    html = decode(data, label, encoding, counts)
    if "\0" in html[:4096] or (not html and b"\0" in data[:4096]):
        raise RefusedError("no HTML, but binary data: correct its ending, or move it out of the folder")
    return html


def declared_encoding(data: bytes) -> str:
    """Return the label of the encoding that a page declares, or an empty string."""
    head = data[:_HEAD_SIZE]
    if head.startswith((b"<\0", b"\0<")):
        return "utf-16"

    labels = [_meta_charset(markup["meta"]) for markup in _META_OR_INERT.finditer(head) if markup["meta"]]
    if xml_declaration := _XML_ENCODING.match(head):
        labels.append(xml_declaration[1].decode("latin-1"))
    labels = [label.strip().lower() for label in labels if label.strip()]
    # Browsers pass over a label that they do not know.
    label = next(filter(webencodings.lookup, labels), labels[0] if labels else "")

    # A declaration that can be read as ASCII is not in UTF-16, whatever it says.
    standard_encoding = webencodings.lookup(label)
    return "utf-8" if standard_encoding is not None and standard_encoding.name.startswith("utf-16") else label


def _meta_charset(tag: bytes) -> str:
    if b"charset" not in tag.lower():
        return ""
    meta = parse_html(tag.decode("latin-1") + ">").tree.css_first("meta")
    attributes = meta.attributes if meta else {}
    if charset := attributes.get("charset"):
        return charset.rstrip("/")
    is_content_type = (attributes.get("http-equiv") or "").strip().lower() == "content-type"
    declaration = _CHARSET.search(attributes.get("content") or "")
    return declaration[1] if is_content_type and declaration else ""
