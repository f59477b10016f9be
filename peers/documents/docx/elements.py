"""Parses an XML part of a DOCX just ahead of its reader, so that memory does not grow with the document.

A reader walks through a long element with `Element.stream`, which forgets each child after use. It loads a short one,
such as a list of properties, with `Element.load`, and can then search it like a tree.

Names get the usual prefix of their namespace, which is the same for transitional and strict OOXML. Word's main
namespace has none, so a paragraph is "p" and a fraction is "m:f". Attributes have no prefix.
"""

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache

from lxml import etree  # pyright: ignore[reportAttributeAccessIssue]

from peers.documents.limits import RefusedError

MAX_DEPTH = 1000
MAX_LOADED_ELEMENTS = 500_000
"""The limit for one drawing, equation or style, which is held in memory as a whole."""

_STANDARD_PREFIXES = {
    ("wordprocessingml", "main"): "",
    ("officeDocument", "math"): "m:",
    ("drawingml", "main"): "a:",
    ("drawingml", "wordprocessingDrawing"): "wp:",
    ("drawingml", "picture"): "pic:",
}
_PREFIXES = {
    **{f"http://schemas.openxmlformats.org/{a}/2006/{b}": prefix for (a, b), prefix in _STANDARD_PREFIXES.items()},
    **{f"http://purl.oclc.org/ooxml/{a}/{b}": prefix for (a, b), prefix in _STANDARD_PREFIXES.items()},
    "http://schemas.openxmlformats.org/markup-compatibility/2006": "",
    "http://schemas.microsoft.com/office/word/2010/wordml": "w14:",
    # Strict OOXML has these three in the namespace of drawings.
    "http://schemas.microsoft.com/office/word/2010/wordprocessingShape": "wp:",
    "http://schemas.microsoft.com/office/word/2010/wordprocessingGroup": "wp:",
    "http://schemas.microsoft.com/office/word/2010/wordprocessingCanvas": "wp:",
    "urn:schemas-microsoft-com:vml": "v:",
    "urn:schemas-microsoft-com:office:word": "w10:",
}
FOREIGN_PREFIX = "foreign:"
_KNOWN_EXTENSIONS = frozenset(("wps", "wpg", "wpc", "wp14", "w14", "w15", "a14", "v"))
"""Content that requires any other extension is read from the fallback that is stored with it."""
_TEXT_ELEMENTS = frozenset(("t", "m:t", "instrText", "wp:posOffset"))
_FALSE = frozenset(("0", "false", "off", "f"))
_MEASURE = re.compile(r"\s*([-+]?(?:\d{1,12}(?:\.\d*)?|\.\d+))\s*(pt|in|cm|mm|pc|pi|px|%)?\s*")
_POINTS_PER_UNIT = {"pt": 1.0, "in": 72.0, "cm": 72 / 2.54, "mm": 72 / 25.4, "pc": 12.0, "pi": 12.0, "px": 0.75}


class Element:
    """An XML element whose content may not have been parsed yet."""

    __slots__ = ("_parser", "attributes", "children", "is_closed", "is_skipped", "name", "texts")

    def __init__(self, name: str, attributes: dict[str, str], parser: _Parser) -> None:
        self.name = name
        self.attributes = attributes
        self.children: list[Element] = []
        self.texts: list[str] = []
        self.is_closed = False
        self.is_skipped = False
        """Whether the reader has moved on, so that further content is dropped as it is parsed."""
        self._parser = parser

    def stream(self) -> Iterator[Element]:
        """Yield each child once. What the caller has not read or loaded of a child is skipped."""
        while self.children or not self.is_closed:
            if not self.children:
                self._parser.advance()
            parsed = self.children
            self.children = []
            for child in parsed:
                yield child
                if not child.is_closed:
                    self._parser.skip(child)

    def load(self) -> Element:
        """Parse the rest of this element and return it. The methods below need a loaded element."""
        first_count = self._parser.element_count
        while not self.is_closed:
            self._parser.advance()
            if self._parser.element_count - first_count > MAX_LOADED_ELEMENTS:
                cause = f"a drawing, equation or table row in it has more than {MAX_LOADED_ELEMENTS:,} elements"
                raise RefusedError(f"{cause}: save it as PDF")
        return self

    @property
    def text(self) -> str:
        return "".join(self.texts)

    def find(self, *path: str) -> Element | None:
        """Return the first element that this path of children's names leads to."""
        for child in self.children:
            if child.name == path[0]:
                return child.find(*path[1:]) if path[1:] else child
        return None

    def find_all(self, name: str) -> list[Element]:
        return [child for child in self.children if child.name == name]

    def attributes_of(self, *path: str) -> Mapping[str, str]:
        """Return the attributes of the element at this path, or none if it is missing."""
        element = self.find(*path)
        return element.attributes if element else {}

    def value(self, *path: str) -> str | None:
        """Return the attribute `val` of the element at this path."""
        return self.attributes_of(*path).get("val")

    def has_flag(self, *path: str) -> bool:
        """Return whether the element at this path exists and is not switched off."""
        element = self.find(*path)
        return element is not None and is_on(element.attributes.get("val", "1"))


def parse(chunks: Iterator[bytes]) -> Element:
    """Return the root element of an XML part, whose content is parsed on demand."""
    parser = _Parser(chunks)
    while not parser.document.children:
        parser.advance()
    return parser.document.children[0]


def is_on(value: str | None) -> bool:
    """Return the meaning of a boolean attribute, which is off if it is missing."""
    return value is not None and value.strip().lower() not in _FALSE


def integer(value: str | None) -> int | None:
    """Return the number in an attribute, or None if it is missing or malformed."""
    match = _MEASURE.fullmatch(value or "")
    return int(float(match[1])) if match else None


def points(value: str | None, units_per_point: float) -> float | None:
    """Return a length in points. It either names its unit, or has the one that is usual for its attribute."""
    match = _MEASURE.fullmatch(value or "")
    if match is None or match[2] == "%":
        return None
    return float(match[1]) * _POINTS_PER_UNIT.get(match[2], 1 / units_per_point)


class _Parser:
    """Feeds a part to lxml, and receives the events as its target."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self.document = Element("", {}, self)
        self.element_count = 0
        self._chunks = chunks
        self._open = [self.document]
        """For each open tag, the element that receives its content."""
        self._depths_with_choice: set[int] = set()
        self._lxml = etree.XMLParser(target=self, resolve_entities="internal", no_network=True, huge_tree=True)

    def advance(self) -> None:
        """Parse the next piece of the part."""
        chunk = next(self._chunks, None)
        if chunk is not None:
            self._lxml.feed(chunk)
            return
        self._lxml.close()
        if len(self._open) > 1 or not self.document.children:
            raise ValueError("the part ends early")

    def skip(self, element: Element) -> None:
        """Drop the content of an open element, both what has been parsed and what is to come."""
        for inner in reversed(self._open):
            inner.is_skipped = True
            inner.children.clear()
            if inner is element:
                break

    def doctype(self, *_: str | None) -> None:
        raise ValueError("OOXML forbids a DTD, and so it has no entities")

    def start(self, tag: str, attributes: Mapping[str, str]) -> None:
        if len(self._open) > MAX_DEPTH:
            raise RefusedError(f"its elements are nested more than {MAX_DEPTH:,} deep")
        parent = self._open[-1]
        name = _prefixed_name(tag)
        is_alternative = name in ("Choice", "Fallback")
        if parent.is_skipped or name == "AlternateContent" or (is_alternative and self._chooses(name, attributes)):
            self._open.append(parent)
            return

        local_attributes = {_local_name(key): value for key, value in attributes.items()} if attributes else {}
        element = Element(name, local_attributes, self)
        self._open.append(element)
        if is_alternative:
            element.is_skipped = True
        else:
            parent.children.append(element)
            self.element_count += 1

    def _chooses(self, name: str, attributes: Mapping[str, str]) -> bool:
        """Return whether to read this one of several copies of the same content, such as a text box."""
        depth = len(self._open)
        if depth in self._depths_with_choice:
            return False
        if name == "Choice" and not _KNOWN_EXTENSIONS.issuperset(attributes.get("Requires", "").split()):
            return False
        self._depths_with_choice.add(depth)
        return True

    def end(self, _tag: str) -> None:
        self._depths_with_choice.discard(len(self._open))
        element = self._open.pop()
        if element is not self._open[-1]:
            element.is_closed = True

    def data(self, text: str) -> None:
        element = self._open[-1]
        if element.name in _TEXT_ELEMENTS and not element.is_skipped:
            element.texts.append(text)

    def close(self) -> None:
        """lxml requires this method of a target."""


@lru_cache(maxsize=1024)
def _prefixed_name(tag: str) -> str:
    namespace, _, name = tag.removeprefix("{").rpartition("}")
    return _PREFIXES.get(namespace, FOREIGN_PREFIX) + name


@lru_cache(maxsize=1024)
def _local_name(attribute: str) -> str:
    return attribute.rpartition("}")[2]
