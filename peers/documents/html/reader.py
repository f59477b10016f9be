"""Walks through a page in its order, and writes the text that each element's style leaves visible."""

# ruff: noqa: SIM905 - as literals, the lists of names would take a line for each

import re
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from selectolax.lexbor import LexborNode

from peers.documents.html import direction, mathml, remarks
from peers.documents.html.counters import Counters
from peers.documents.html.covers import Covers, Layer, is_cover
from peers.documents.html.css.cascade import Cascade, RuleIndex
from peers.documents.html.css.effort import Effort
from peers.documents.html.css.sheets import PageSheets, Sheets
from peers.documents.html.css.style import Display, Style
from peers.documents.html.elements import Element
from peers.documents.html.parsing import MAX_DEPTH, TOO_DEEP, Page
from peers.documents.html.writer import CellStart, Gap, TextWriter, count_characters, finished, is_blank
from peers.documents.limits import RefusedError
from peers.documents.notation import symbol_character
from peers.documents.remarks import Remark

_PARAGRAPHS = frozenset(
    """
    article aside blockquote center details dl fieldset figure footer h1 h2 h3 h4 h5 h6 header hr listing main ol p pre
    section table ul xmp
    """.split()
)
"""The blocks that a blank line sets apart."""
_LISTS = ("ol", "ul")
_REPLACED = frozenset("applet audio canvas frame iframe input meter progress select svg video".split())
"""Elements that a browser draws itself. What they contain is a fallback, or is no running text."""
_NOT_CONTENT = frozenset("head nav script style template noscript noframes del rt rtc rp annotation".split())
_TEXT_INPUTS = ("", "text", "search", "email", "tel", "url", "number", "date", "time")
_KEEP_WHITE_SPACE = frozenset(("pre", "pre-wrap", "break-spaces", "preserve"))
_KEEP_LINES = frozenset(("pre-line", "preserve-breaks"))
_OUTSIDE_ADDRESS = re.compile(r"\s*(?:[a-z][a-z0-9+.-]*:|//|$)", re.IGNORECASE)
_TAB_CLASS = re.compile(r"(?<![a-z])tab(?:s|bed)?[-_]*(?:pane|content|block)", re.IGNORECASE)
"""Matches the classes that Bootstrap, MkDocs, Sphinx and others give to the content of a tab."""
_CHARACTERS_PER_STEP = 64
MAX_TAGS = 2**16


class Tag(NamedTuple):
    """The start or the end of an element that is shown."""

    position: int
    node: LexborNode
    is_end: bool


class Doubt(NamedTuple):
    """A place at which a reader may see something else than the text."""

    position: int
    remark: Remark
    characters: int
    """The size of the passage concerned."""


@dataclass
class Rendering:
    """The visible text of a page, and what lies at its positions."""

    raw_text: str = ""
    tags: list[Tag] = field(default_factory=list[Tag])
    """Only the first `MAX_TAGS`."""
    doubts: list[Doubt] = field(default_factory=list[Doubt])
    links: list[str] = field(default_factory=list[str])
    """The addresses to which the visible links lead."""
    hidden_characters: int = 0


class DocumentReader:
    """Reads the pages of one document, which may share style sheets."""

    def __init__(self, counts: Counter[Remark], read_file: Callable[[str], bytes | None] = lambda _: None) -> None:
        """`read_file` returns another file of the document by its path, or None if there is no such file."""
        self.links: list[str] = []
        """The addresses to which the visible links of the last page lead."""
        self.sheets = Sheets(read_file)
        self._counts = counts
        self._last_index: tuple[PageSheets, bool, RuleIndex] | None = None

    def read(self, page: Page, folder: str = "") -> str:
        """Return the whole text of a chapter or a mail, whose links are relative to `folder`, and count its remarks."""
        # The programs that show books and mail fetch no missing sheet either, so all colours are known.
        rendering = self.render(page, self.sheets.of_page(page, folder), Style())
        self._counts.update(doubt.remark for doubt in rendering.doubts)
        self.links = rendering.links
        return finished(rendering.raw_text)

    def render(self, page: Page, sheets: PageSheets, canvas: Style) -> Rendering:
        """Walk through a page whose root inherits from the style `canvas`."""
        if self._last_index is None or self._last_index[:2] != (sheets, page.has_quirks):
            self._last_index = (sheets, page.has_quirks, RuleIndex(sheets.found, page.has_quirks))
        cascade = Cascade(self._last_index[2], page, self.sheets.effort)

        walk = _Walk(page, cascade, self.sheets.effort, Covers())
        rendering = walk.run(canvas)
        if walk.found_covers:
            rendering = _Walk(page, cascade, self.sheets.effort, walk.found_covers).run(canvas)
        return rendering


@dataclass(slots=True)
class _Frame:
    """An element whose children are being read."""

    element: Element
    style: Style
    writer: TextWriter
    """The parent's, unless the element's text is needed as a whole."""
    next_node: LexborNode | None
    gap: Gap
    after: Style | None
    layer: Layer
    cell_start: CellStart | None = None
    terms: list[mathml.Term] | None = None
    """The children so far, if the element is a structure of MathML."""
    is_collapsed: bool = False
    """Whether only the first <summary> is shown."""
    has_summary: bool = False


class _Walk:
    """One pass through a page. It has its own stack, because pages may nest deeper than Python's."""

    def __init__(self, page: Page, cascade: Cascade, effort: Effort, known_covers: Covers) -> None:
        self.found_covers = Covers()
        self._result = Rendering()
        self._known_covers = known_covers
        self._box_count = 0
        self._page = page
        self._cascade = cascade
        self._effort = effort
        self._counters = Counters(effort)
        self._writer = TextWriter()
        self._stack: list[_Frame] = []

    def run(self, canvas: Style) -> Rendering:
        root = self._page.tree.root
        if root is not None:
            self._enter(Element(root, None), None, canvas)
        while self._stack:
            frame = self._stack[-1]
            node = frame.next_node
            if node is None:
                self._leave()
                continue
            frame.next_node = node.next
            if node.is_element_node:
                self._enter(Element(node, frame.element), frame, frame.style)
            elif node.is_text_node:
                self._add_text_node(node.text_content or "", frame)

        self._result.raw_text = self._writer.raw_text()
        return self._result

    def _doubt(self, remark: Remark, text: str) -> None:
        self._result.doubts.append(Doubt(self._writer.position, remark, count_characters(text)))

    def _note_tag(self, element: Element, *, is_end: bool) -> None:
        if len(self._result.tags) < MAX_TAGS:
            self._result.tags.append(Tag(self._writer.position, element.node, is_end))

    def _enter(self, element: Element, parent: _Frame | None, parent_style: Style) -> None:
        if len(self._stack) > MAX_DEPTH:
            raise RefusedError(TOO_DEEP)
        style, generated = self._cascade.styles_of(element, parent_style)
        if _is_hidden_tab(element, style, parent_style) and not is_blank(element.node.text()):
            self._doubt(remarks.HIDDEN_TAB, element.node.text())
        if style.hides_content or self._is_collapsed(element, parent):
            self._skip(element, style, parent)
            return

        self._note_tag(element, is_end=False)
        if element.name == "a" and "href" in element.attributes and not style.hides_own_text:
            self._result.links.append(element.attributes["href"])

        frame = self._open_frame(element, style, generated.get("after"), parent)
        self._counters.enter(element, style, len(self._stack))
        if style.display is Display.LIST_ITEM:
            frame.writer.start_item(self._marker(frame, generated.get("marker")))
        if "before" in generated:
            self._add_generated(generated["before"], frame)
        if element.name == "br":
            frame.writer.break_line()
        elif self._is_replaced(element):
            frame.next_node = None
            self._add_replaced(frame)

    def _is_collapsed(self, element: Element, parent: _Frame | None) -> bool:
        """Return whether an element is only shown after a click or a search, and count it if so."""
        is_collapsed = element.attributes.get("hidden", "").lower() == "until-found"
        if parent is not None and parent.is_collapsed:
            is_collapsed |= element.name != "summary" or parent.has_summary
            parent.has_summary |= element.name == "summary"
        if is_collapsed and not is_blank(element.node.text()):
            self._doubt(remarks.COLLAPSED, element.node.text())
        return is_collapsed

    def _skip(self, element: Element, style: Style, parent: _Frame | None) -> None:
        if element.name not in _NOT_CONTENT:
            self._result.hidden_characters += count_characters(element.node.text())
        if parent is not None and style.display is not Display.NONE:  # it still takes room
            parent.writer.add_gap(_gap(element, style))
            self._counters.enter(element, style, len(self._stack) + 1)
            self._counters.leave(len(self._stack) + 1)

    def _open_frame(self, element: Element, style: Style, after: Style | None, parent: _Frame | None) -> _Frame:
        writer = parent.writer if parent else self._writer
        layer = self._place_box(style, element.name, parent.layer if parent else Layer())
        frame = _Frame(element, style, writer, element.node.first_child, _gap(element, style), after, layer)
        writer.add_gap(frame.gap)
        if style.display is Display.CELL:
            frame.cell_start = writer.start_cell()

        is_term = parent is not None and parent.terms is not None
        math_name = _without_prefix(element.name)
        if math_name == "math" or (is_term and math_name in mathml.STRUCTURES):
            frame.terms = []
        if is_term or frame.terms is not None or _overrides_direction(style):
            frame.writer = TextWriter()
        frame.is_collapsed = element.name == "details" and "open" not in element.attributes
        self._stack.append(frame)
        return frame

    def _place_box(self, style: Style, name: str, parent: Layer) -> Layer:
        """Return the layer of an element or of generated content, and note it if it covers others."""
        self._box_count += 1
        if is_cover(style, name):
            self.found_covers.add(style, self._box_count, parent)
        return self._known_covers.layer(style, self._box_count, parent)

    def _leave(self) -> None:
        frame = self._stack[-1]
        if frame.after is not None:
            self._add_generated(frame.after, frame)
        if frame.style.display is Display.LIST_ITEM:
            frame.writer.end_item()
        self._counters.leave(len(self._stack))
        self._stack.pop()

        parent = self._stack[-1] if self._stack else None
        writer = parent.writer if parent else self._writer
        if frame.writer is not writer:
            text = self._whole_text(frame)
            if parent is not None and parent.terms is not None:
                parent.terms.append(mathml.Term(_without_prefix(frame.element.name), text))
            else:
                writer.write_exactly(text, frame.style.scripts)
                writer.add_gap(frame.writer.pending_gap)
        if frame.cell_start is not None:
            writer.end_cell(frame.cell_start, holds_column=_is_cell_of_data(frame.element))
        elif frame.element.name == "tr":
            writer.end_row()
        writer.add_gap(frame.gap)
        self._note_tag(frame.element, is_end=True)

    def _whole_text(self, frame: _Frame) -> str:
        """Return the text of an element that has a writer of its own."""
        text = frame.writer.text()
        if frame.terms is not None:
            name = _without_prefix(frame.element.name)
            text = mathml.structure_text(name, frame.element.attributes, frame.terms) or text
        elif _overrides_direction(frame.style):
            text = direction.from_override(text, frame.style.properties.keyword("direction"))
        # The text is copied once for each such element around it.
        self._effort.spend(len(text) // _CHARACTERS_PER_STEP)
        return text

    def _marker(self, frame: _Frame, marker_style: Style | None) -> str:
        if frame.style.hides_own_text:
            return ""
        if marker_style is None:
            return self._counters.marker(frame.style).strip()
        if marker_style.hides_own_text:
            return ""
        return self._counters.content(marker_style.properties.tokens("content"), frame.element).strip()

    def _add_generated(self, style: Style, frame: _Frame) -> None:
        """Add the text of a rule for `::before` or `::after`."""
        content = style.properties.tokens("content")
        if style.display is Display.NONE or not content or style.properties.keyword("content") in ("none", "normal"):
            return
        self._counters.apply(style, len(self._stack) + 1)
        text = self._counters.content(content, frame.element)
        if style.hides_content:
            return
        layer = self._place_box(style, "", frame.layer)

        # A number before an item usually gets its distance from the layout.
        has_counter = any(token.type == "function" and token.lower_name.startswith("counter") for token in content)
        gap = Gap.WORD if style.is_apart else Gap.NONE
        if style.display is Display.BLOCK:
            gap = Gap.LINE
        frame.writer.add_gap(gap)
        self._add_text(text, style, layer, frame.writer)
        frame.writer.add_gap(max(gap, Gap.WORD) if has_counter and style is not frame.after else gap)

    def _is_replaced(self, element: Element) -> bool:
        if element.name == "object":
            return "data" in element.attributes or "classid" in element.attributes
        # A web component shows its children only where its own template has a slot for them.
        first_child = element.node.first_child
        while first_child is not None and not first_child.is_element_node:
            first_child = first_child.next
        if first_child is not None and first_child.tag == "template" and "shadowrootmode" in first_child.attributes:
            self._doubt(remarks.EMBEDDED, element.node.text())
            return "<slot" not in (first_child.html or "")
        return element.name in _REPLACED

    def _add_replaced(self, frame: _Frame) -> None:
        element = frame.element
        attributes = element.attributes
        value = ""
        if element.name == "input" and attributes.get("type", "").lower() in _TEXT_INPUTS:
            value = attributes.get("value", "")
        elif element.name == "input" and attributes.get("type", "").lower() in ("checkbox", "radio"):
            value = "☒" if "checked" in attributes else "☐"
        elif element.name == "select" and (option := element.node.css_first("option[selected]:not([hidden])")):
            value = option.text()
        elif element.name == "svg" and any(node.text().strip() for node in element.node.css("text, foreignObject")):
            self._doubt(remarks.EMBEDDED, element.node.text())
        elif element.name in ("frame", "iframe"):
            # Frames from other sites hold videos, maps and advertisements.
            is_own_page = not _OUTSIDE_ADDRESS.match(attributes.get("src", ""))
            if element.name == "frame" or is_own_page or "srcdoc" in attributes:
                self._doubt(remarks.EMBEDDED, "")
        if value:
            self._add_text(f" {value} ", frame.style, frame.layer, frame.writer)

    def _add_text_node(self, text: str, frame: _Frame) -> None:
        if not frame.is_collapsed:
            self._add_text(text, frame.style, frame.layer, frame.writer)
        elif not is_blank(text):
            self._doubt(remarks.COLLAPSED, text)

    def _add_text(self, text: str, style: Style, layer: Layer, writer: TextWriter) -> None:
        if layer.covered_by is not None and not is_blank(text):
            self._doubt(remarks.COVERED, text)
            writer.add_gap(Gap.WORD)
            return
        if style.remark is not None and not is_blank(text):
            self._doubt(style.remark, text)
        if style.hides_own_text:
            if style.remark is None:
                self._result.hidden_characters += count_characters(text)
            # Hidden text keeps its neighbours apart, unless it takes no room.
            if text and (text.split() != [text] or (style.properties.fonts.own_px > 1 and not style.content_remark)):
                writer.add_gap(Gap.WORD)
            return

        if style.symbol_font:
            text = self._from_symbol_font(text, style.symbol_font)
        white_space = style.properties.keyword("white-space")
        if white_space in _KEEP_WHITE_SPACE:
            writer.write_exactly(text, style.scripts)
        elif white_space in _KEEP_LINES:
            for number, line in enumerate(text.split("\n")):
                if number:
                    writer.break_line()
                writer.write(line, style.scripts)
        else:
            writer.write(text, style.scripts)

    def _from_symbol_font(self, text: str, font: str) -> str:
        symbols: list[str] = []
        for character in text:
            code = ord(character)
            with suppress(UnicodeEncodeError):
                code = character.encode("cp1252")[0]
            is_font_code = (code < 0x100 or 0xF000 <= code < 0xF100) and not character.isspace()
            symbol = symbol_character(font, code) if is_font_code else character
            if symbol is None:
                self._doubt(remarks.UNKNOWN_SYMBOLS, character)
            symbols.append(symbol or "")
        return "".join(symbols)


def _is_hidden_tab(element: Element, style: Style, parent_style: Style) -> bool:
    """Return whether an element holds the content of a tab that is not the selected one."""
    begins_hidden_text = style.hides_own_text and style.remark is None and not parent_style.hides_own_text
    if not style.hides_content and not begins_hidden_text:
        return False
    attributes = element.attributes
    return attributes.get("role", "").lower() == "tabpanel" or bool(_TAB_CLASS.search(attributes.get("class", "")))


def _gap(element: Element, style: Style) -> Gap:
    """Return the gap before and after an element."""
    if style.display in (Display.INLINE, Display.INLINE_BLOCK):
        is_block_by_nature = element.name in _PARAGRAPHS or element.name in ("div", "li")
        is_apart = style.is_apart or (is_block_by_nature and style.display is Display.INLINE_BLOCK)
        is_apart |= element.name in ("li", "button", "textarea")
        return Gap.WORD if is_apart and not style.scripts else Gap.NONE
    if style.display is Display.CELL:
        return Gap.NONE
    is_inner_list = element.name in _LISTS and element.parent is not None and element.parent.name in ("li", *_LISTS)
    return Gap.PARAGRAPH if element.name in _PARAGRAPHS and not is_inner_list else Gap.LINE


def _is_cell_of_data(cell: Element) -> bool:
    """Return whether a cell is in a table with a head or with borders. Other tables often serve the layout."""
    table = cell.parent
    for _ in range(2):  # past the row and its group
        table = table.parent if table is not None else None
    if table is None or cell.name not in ("td", "th"):
        return False
    if table.holds_data is None:
        has_borders = table.attributes.get("border", "0") != "0"
        table.holds_data = has_borders or _has_head(table)
    return table.holds_data


def _has_head(table: Element) -> bool:
    for group in table.iter_children():
        if group.name in ("caption", "thead"):
            return True
        if group.name == "tbody":
            first_row = next(group.iter_children(), None)
            return first_row is not None and any(cell.name == "th" for cell in first_row.iter_children())
    return False


def _overrides_direction(style: Style) -> bool:
    return style.properties.keyword("unicode-bidi").endswith("override")


def _without_prefix(name: str) -> str:
    return name.rpartition(":")[2]
