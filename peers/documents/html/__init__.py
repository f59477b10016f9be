"""Extracts the text that a browser on a desktop screen shows of an HTML page. Nothing is fetched, and no script runs.

`parsing.py` builds the tree, `css/` gives each element its style, and `reader.py` writes the text that is left visible.
Of a page from a web site, `article.py` then keeps only the article.
"""

import re
from collections import Counter
from collections.abc import Callable
from functools import partial

import webencodings

from peers.documents.encodings import decode
from peers.documents.html import direction, remarks
from peers.documents.html.article import find_article
from peers.documents.html.css.paint import Paint
from peers.documents.html.css.style import Style
from peers.documents.html.loading import render_loaded
from peers.documents.html.parsing import Page, parse_html, xhtml_as_html
from peers.documents.html.reader import DocumentReader, Rendering
from peers.documents.html.writer import TextWriter, count_characters, finished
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
_VISUAL_HEBREW = "iso-8859-8"
_MIN_ARTICLE_CHARACTERS = 1000
_MIN_NOTABLE_CHARACTERS = 80
"""What a site's styles leave out of its article is mostly a label or a button, unless it is as long as a sentence."""


def page_text(
    data: bytes,
    encoding: str,
    counts: Counter[Remark],
    read_sheet: Callable[[str], bytes | None] = lambda _: None,
    folder: str = "",
) -> str:
    """Return the title and the visible text of an HTML file.

    Args:
        encoding: the policy's, or an empty string.
        read_sheet: returns a style sheet by its path in the data folder, or None if there is no such sheet.
        folder: the path of the page's folder in the data folder.
    """
    label = declared_encoding(data)
    standard_encoding = webencodings.lookup(label)
    may_be_visual = standard_encoding is not None and standard_encoding.name == _VISUAL_HEBREW
    # `decode` leaves out Hebrew that is stored backwards, but not in this wider encoding.
    html = decode_page(data, "windows-1255" if may_be_visual else label, encoding, counts)
    page = parse_html(xhtml_as_html(html) if _XHTML.search(html, 0, _HEAD_SIZE) else html)
    del html

    reader = DocumentReader(counts, read_sheet)
    sheets = reader.sheets.of_page(page, folder)
    canvas = Style(paint=Paint(has_all_sheets=not sheets.missing))
    rendering = render_loaded(page, partial(reader.render, page, sheets, canvas), counts)
    text = _main_text(page, rendering, counts)
    if may_be_visual and not direction.is_logical_hebrew(text):
        text = direction.from_visual_order(text)

    writer = TextWriter()
    if title_element := page.tree.css_first("head > title"):
        writer.write(title_element.text())
    title = writer.text()
    is_repeated = text.startswith(f"{title}\n") or text == title
    return text if not title or is_repeated else f"{title}\n\n{text}".rstrip()


def _main_text(page: Page, rendering: Rendering, counts: Counter[Remark]) -> str:
    """Return the article of a web page or all of a document, and count the remarks that concern this text."""
    spans = find_article(page, rendering)
    text = finished("".join(rendering.raw_text[span.start : span.stop] for span in spans) or rendering.raw_text)
    # Sites hide large menus, so this only matters if no proper article has been found.
    is_mostly_hidden = rendering.hidden_characters > count_characters(rendering.raw_text)
    if is_mostly_hidden and page.has_script and (not spans or len(text) < _MIN_ARTICLE_CHARACTERS):
        counts[remarks.SHOWN_BY_SCRIPT] += 1
    if not spans:
        counts.update(doubt.remark for doubt in rendering.doubts)
        return text

    # Where much is in doubt, the real article may be missing, and something else was taken for it.
    is_much = sum(doubt.characters for doubt in rendering.doubts) > len(text)
    for doubt in rendering.doubts:
        is_inside = spans[0].start <= doubt.position <= spans[-1].stop
        is_long = doubt.characters >= _MIN_NOTABLE_CHARACTERS
        may_be_secret = is_inside and doubt.remark is remarks.MAYBE_SAME_COLOUR
        if may_be_secret or (is_long and (is_inside or is_much)):
            counts[doubt.remark] += 1
    return text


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
