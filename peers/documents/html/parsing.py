"""Parses a page with lexbor, which follows the HTML standard and so mends sloppy markup exactly as browsers do.

The standard's algorithm is quadratic in two cases: each tag searches the open elements, and each paragraph opens
the unclosed <font> and <b> tags of earlier ones again. A quick scan therefore refuses such pages before parsing.
"""

# ruff: noqa: SIM905 - as literals, the lists of names would take a line for each

import html as entities
import re
from collections import Counter, defaultdict
from typing import NamedTuple

from selectolax.lexbor import LexborDocumentOptions, LexborHTMLParser

from peers.documents.limits import RefusedError

MAX_CHARACTERS = 2**25
"""Without embedded pictures. The tree takes more than ten times as many bytes."""
MAX_DEPTH = 10_000
MAX_ELEMENTS = 2_000_000
MAX_ATTRIBUTES = 1_000
TOO_DEEP = f"its elements are nested more than {MAX_DEPTH:,} deep: close its tags, or save its text as .txt"

_VOID = frozenset("area base basefont bgsound br col embed frame hr img input link meta param source track wbr".split())
_FORMATTING = frozenset("a b big code em font i nobr s small strike strong tt u".split())
_CELLS = frozenset(("td", "th", "caption"))
_CLOSED_BY_START_TAG = {
    **dict.fromkeys(("td", "th"), ("td", "th")),
    **dict.fromkeys(("dt", "dd"), ("dt", "dd", "p")),
    **dict.fromkeys(("rt", "rp", "rb"), ("rt", "rp", "rb")),
    **dict.fromkeys("p div h1 h2 h3 h4 h5 h6 ul ol dl pre blockquote center".split(), ("p",)),
    **{name: (name,) for name in ("tr", "tbody", "option", "optgroup", "a", "nobr", "button", "form")},
    "li": ("li", "p"),
}
"""The open elements that a start tag closes, because their own end tags are optional."""
_MAX_EQUAL_FORMATTING = 3
"""The standard reopens no more than this many equal tags."""

# Each pattern also ends at the end of the text, so that no failed match is tried again from a later position.
_ATTRIBUTES = r"""(?:[^>=]++|=\s*+(?:"[^"]*+"|'[^']*+')?+)*+"""
_COMMENT = r"<!--(?:-?>|.*?(?:--!?>|\Z))"
_RAW_TEXT = r"<(script|style|textarea|title)[\s>].*?(?:</\1|\Z)"
_TAG = rf"<(?P<slash>/?)(?P<name>[a-z][^\s/>]*+)(?P<attributes>{_ATTRIBUTES})>?"
_MARKUP = re.compile(f"{_COMMENT}|{_RAW_TEXT}|{_TAG}", re.IGNORECASE | re.DOTALL)
_ATTRIBUTE = re.compile(r"""[^\s/=]++(?:\s*+=\s*+(?:"[^"]*+"|'[^']*+'|\S*+))?+""")
_XML_MARKUP = re.compile(
    rf"{_COMMENT}|<!\[CDATA\[(?P<cdata>.*?)(?:\]\]>|\Z)|<!DOCTYPE[^>\[]*+(?:\[.*?(?:\]\s*>|\Z))?|{_TAG}",
    re.IGNORECASE | re.DOTALL,
)
_EMBEDDED_DATA = re.compile(r"base64,[A-Za-z0-9+/=\r\n]*+")
_DOCTYPE = re.compile(rf"(?:\s++|<\?[^>]*+>|(?>{_COMMENT}))*+(<!doctype[^>]*+>)", re.IGNORECASE | re.DOTALL)


class Page(NamedTuple):
    """A parsed page."""

    tree: LexborHTMLParser
    has_quirks: bool
    """Whether browsers render it in quirks mode, as they do without a modern doctype."""

    @property
    def has_script(self) -> bool:
        return self.tree.css_first("script:not([type*=json i]), body[onload]") is not None


def parse_html(html: str) -> Page:
    """Parse a page, or raise RefusedError if it exceeds a limit."""
    _check_limits(html)
    source = html.encode("utf-8", "replace")
    tree = LexborHTMLParser(source, options=LexborDocumentOptions.WO_EVENTS, scripting=True)
    return Page(tree, _has_quirks(html))


def xhtml_as_html(xhtml: str) -> str:
    """Rewrite what only XML allows. In HTML, `<script/>` or `<div hidden/>` would swallow the rest of the page."""
    is_in_raw_text = False

    def rewrite(markup: re.Match[str]) -> str:
        nonlocal is_in_raw_text
        if markup["cdata"] is not None:
            return markup["cdata"] if is_in_raw_text else entities.escape(markup["cdata"])
        if markup["name"] is None:
            has_internal_subset = markup[0][2] != "-" and "[" in markup[0]
            return "<!DOCTYPE html>" if has_internal_subset else markup[0]

        name = markup["name"].lower()
        if markup["attributes"].endswith("/") and name not in _VOID:
            return f"<{name}{markup['attributes'][:-1]}></{name}>"
        if name in ("script", "style"):
            is_in_raw_text = not markup["slash"]
        return markup[0]

    return _XML_MARKUP.sub(rewrite, xhtml)


def _has_quirks(html: str) -> bool:
    doctype = _DOCTYPE.match(html)
    if doctype is None:
        return True
    # lexbor knows the list of old doctypes, but does not tell its result. Only quirks allow a table in a paragraph.
    probe = LexborHTMLParser(doctype[1].encode("utf-8", "replace") + b"<p><table>")
    return probe.css_first("p > table") is not None


def _check_limits(html: str) -> None:
    embedded_characters = sum(data.end() - data.start() for data in _EMBEDDED_DATA.finditer(html))
    if len(html) - embedded_characters > MAX_CHARACTERS:
        raise RefusedError(f"its HTML has more than {MAX_CHARACTERS:,} characters: split it, or save its text as .txt")

    estimate = _TreeEstimate()
    for markup in _MARKUP.finditer(html):
        if markup["name"] is None:
            continue
        name = markup["name"].lower()
        attributes = markup["attributes"]
        if markup["slash"]:
            estimate.end_tag(name)
        else:
            estimate.start_tag(name, attributes)

        if estimate.depth > MAX_DEPTH:
            raise RefusedError(TOO_DEEP)
        if estimate.elements > MAX_ELEMENTS:
            raise RefusedError(f"it has more than {MAX_ELEMENTS:,} elements: split it, or save its text as .txt")
        if len(attributes) > 2 * MAX_ATTRIBUTES and sum(1 for _ in _ATTRIBUTE.finditer(attributes)) > MAX_ATTRIBUTES:
            raise RefusedError(f"an element has more than {MAX_ATTRIBUTES:,} attributes: save its text as .txt")


class _TreeEstimate:
    """Follows the tags of a page roughly as a parser would, in constant time for each."""

    def __init__(self) -> None:
        self.elements = 0
        self._open: list[tuple[str, str]] = []
        """The name and the attributes of each open element."""
        self._positions = defaultdict[str, list[int]](list)
        """The places in `_open` for each name."""
        self._unclosed = [_UnclosedFormatting()]
        """One for the body and one for each open table cell, because formatting never leaves a cell."""

    @property
    def depth(self) -> int:
        return len(self._open)

    def start_tag(self, name: str, attributes: str) -> None:
        self.elements += 1
        for closed_name in _CLOSED_BY_START_TAG.get(name, ()):
            is_in_inner_list = closed_name == "li" and self._last("li") < max(self._last("ul"), self._last("ol"))
            if not is_in_inner_list:
                self._close(closed_name)

        is_empty_foreign_element = attributes.endswith("/") and max(self._last("svg"), self._last("math")) >= 0
        if name in _VOID or name in ("html", "head", "body") or is_empty_foreign_element:
            return
        self._positions[name].append(len(self._open))
        self._open.append((name, attributes))
        if name in _CELLS:
            self._unclosed.append(_UnclosedFormatting())

    def end_tag(self, name: str) -> None:
        if not self._close(name):
            self._unclosed[-1].discard(name)

    def _last(self, name: str) -> int:
        positions = self._positions.get(name)
        return positions[-1] if positions else -1

    def _close(self, name: str) -> bool:
        """Close the innermost element of this name within the current table, and return whether there was one."""
        position = self._last(name)
        if position < 0 or position < self._last("table"):
            return False
        while len(self._open) > position:
            inner_name, attributes = self._open.pop()
            self._positions[inner_name].pop()
            if inner_name in _CELLS:
                self._unclosed.pop()
            elif inner_name in _FORMATTING and len(self._open) > position:
                self._unclosed[-1].add(inner_name, attributes)
        if name not in _FORMATTING and name not in _CELLS:
            self.elements += self._unclosed[-1].size
        return True


class _UnclosedFormatting:
    """The formatting elements that have ended with their paragraph, and that the parser copies into the next."""

    def __init__(self) -> None:
        self.size = 0
        self._attributes = defaultdict[str, list[str]](list)
        self._copies = Counter[tuple[str, str]]()

    def add(self, name: str, attributes: str) -> None:
        is_replaced_by_next_link = name == "a"
        if not is_replaced_by_next_link and self._copies[name, attributes] < _MAX_EQUAL_FORMATTING:
            self._copies[name, attributes] += 1
            self._attributes[name].append(attributes)
            self.size += 1

    def discard(self, name: str) -> None:
        if self._attributes.get(name):
            self._copies[name, self._attributes[name].pop()] -= 1
            self.size -= 1
