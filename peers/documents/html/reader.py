"""Walks through a page in its order, and writes the text that each element's style leaves visible."""

# ruff: noqa: SIM905 - as literals, the lists of names would take a line for each

import itertools
import math
import re
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from selectolax.lexbor import LexborNode

from peers.documents.html import direction, mathml, remarks
from peers.documents.html.counters import Counters
from peers.documents.html.covers import (
    Covers,
    Layer,
    grid_cell,
    hides_what_is_behind,
    is_behind_page,
    is_cover,
    is_moved,
    may_cover,
)
from peers.documents.html.css import geometry
from peers.documents.html.css.cascade import Cascade, RuleIndex
from peers.documents.html.css.effort import Effort
from peers.documents.html.css.sheets import Sheet, Sheets
from peers.documents.html.css.style import Display, Style
from peers.documents.html.css.values import WINDOW_WIDTH_PX
from peers.documents.html.elements import Element
from peers.documents.html.overprints import PositionedPassages
from peers.documents.html.parsing import MAX_DEPTH, TOO_DEEP, Page
from peers.documents.html.writer import CellStart, Gap, TextWriter, is_blank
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
_NARROWEST_CHARACTER_EM = 0.4
_CHARACTERS_PER_STEP = 64
_MAX_SEARCHED_NODES = 64


class DocumentReader:
    """Reads the pages of one document, which may share style sheets."""

    def __init__(self, counts: Counter[Remark], read_file: Callable[[str], bytes | None] = lambda _: None) -> None:
        """`read_file` returns another file of the document by its path, or None if there is no such file."""
        self.links: list[str] = []
        """The addresses to which the visible links of the last page lead."""
        self._counts = counts
        self._sheets = Sheets(read_file)
        self._last_index: tuple[list[tuple[Sheet, tuple[str, ...]]], bool, RuleIndex] | None = None

    def read(self, page: Page, folder: str = "") -> str:
        """Return the text of a page whose links are relative to `folder`."""
        sheets = self._sheets.of_page(page, folder, self._counts)
        if self._last_index is None or self._last_index[:2] != (sheets, page.has_quirks):
            self._last_index = (sheets, page.has_quirks, RuleIndex(sheets, page.has_quirks))
        index = self._last_index[2]

        walk = _Walk(page, index, self._sheets.effort, Covers())
        text = walk.run()
        if walk.found_covers:
            walk = _Walk(page, index, self._sheets.effort, walk.found_covers)
            text = walk.run()
        self._counts.update(walk.counts)
        self.links = walk.links
        return text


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
    box_number: int = 0
    start_characters: int = 0
    start_lines: int = 0
    child_count: int = 0
    cell_start: CellStart | None = None
    terms: list[mathml.Term] | None = None
    """The children so far, if the element is a structure of MathML."""
    is_collapsed: bool = False
    """Whether only the first <summary> is shown."""
    has_summary: bool = False
    grid_cells: set[str] = field(default_factory=set[str])
    """The cells to which the children so far are assigned."""


class _Walk:
    """One pass through a page. It has its own stack, because pages may nest deeper than Python's."""

    def __init__(self, page: Page, index: RuleIndex, effort: Effort, known_covers: Covers) -> None:
        self.links: list[str] = []
        self.counts = Counter[Remark]()
        self.found_covers = Covers()
        self._known_covers = known_covers
        self._box_count = 0
        self._page = page
        self._cascade = Cascade(index, page.has_quirks, effort)
        self._effort = effort
        self._counters = Counters(effort)
        self._writer = TextWriter()
        self._stack: list[_Frame] = []
        self._hidden_characters = 0
        self._moved_passages = 0
        self._positioned_passages = PositionedPassages()
        self._has_filled_box = False

    def run(self) -> str:
        root = self._page.tree.root
        if root is not None:
            self._enter(Element(root, None, 0, self._page.has_quirks), None)
        while self._stack:
            frame = self._stack[-1]
            node = frame.next_node
            if node is None:
                self._leave()
                continue
            frame.next_node = node.next
            if node.is_element_node:
                frame.child_count += 1
                self._enter(Element(node, frame.element, frame.child_count - 1, self._page.has_quirks), frame)
            elif node.is_text_node:
                self._add_text_node(node.text_content or "", frame)

        if self._hidden_characters > self._writer.characters and self._has_scripts():
            self.counts[remarks.SHOWN_BY_SCRIPT] += 1
        if self._moved_passages and self._has_filled_box and not self.counts[remarks.MAYBE_COVERED]:
            self.counts[remarks.MAYBE_OVERLAPPED] += self._moved_passages
        return self._writer.text()

    def _has_scripts(self) -> bool:
        return any("json" not in (script.attributes.get("type") or "") for script in self._page.tree.tags("script"))

    def _enter(self, element: Element, parent: _Frame | None) -> None:
        if len(self._stack) > MAX_DEPTH:
            raise RefusedError(TOO_DEEP)
        style, generated, may_be_hidden = self._cascade.enter(element, parent.style if parent else Style())
        if style.hides_content or self._is_collapsed(element, parent):
            self._skip(element, style, parent)
            return

        hides_column = element.name in ("col", "colgroup") and style.properties.keyword("visibility") == "collapse"
        if hides_column or (may_be_hidden and _has_text(element)):
            self.counts[remarks.RULE_NOT_APPLIED] += 1
        if element.name == "a" and "href" in element.attributes and not style.hides_own_text:
            self.links.append(element.attributes["href"])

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
        if is_collapsed and _has_text(element):
            self.counts[remarks.COLLAPSED] += 1
        return is_collapsed

    def _skip(self, element: Element, style: Style, parent: _Frame | None) -> None:
        self._cascade.leave()
        if element.name not in _NOT_CONTENT:
            self._hidden_characters += sum(map(len, element.node.text().split()))
        if parent is not None and style.display is not Display.NONE:  # it still takes room
            parent.writer.add_gap(_gap(element, style))
            self._counters.enter(element, style, len(self._stack) + 1)
            self._counters.leave(len(self._stack) + 1)

    def _open_frame(self, element: Element, style: Style, after: Style | None, parent: _Frame | None) -> _Frame:
        writer = parent.writer if parent else self._writer
        layer = self._place_box(style, element, parent.layer if parent else Layer())
        frame = _Frame(element, style, writer, element.node.first_child, _gap(element, style), after, layer)
        frame.box_number = self._box_count
        writer.add_gap(frame.gap)
        if style.display is Display.CELL:
            frame.cell_start = writer.start_cell()

        is_term = parent is not None and parent.terms is not None
        math_name = _without_prefix(element.name)
        if math_name == "math" or (is_term and math_name in mathml.STRUCTURES):
            frame.terms = []
        if is_term or frame.terms is not None or _overrides_direction(style):
            frame.writer = TextWriter()
        frame.start_characters = frame.writer.characters
        frame.start_lines = frame.writer.lines
        frame.is_collapsed = element.name == "details" and "open" not in element.attributes
        self._stack.append(frame)
        return frame

    def _place_box(self, style: Style, element: Element | None, parent: Layer) -> Layer:
        """Return the layer of an element or of generated content, and note it if it covers others."""
        self._box_count += 1
        name = element.name if element else ""
        text = _first_text(element) if element and geometry.is_out_of_flow(style.properties) else ""
        may_hide_text = may_cover(style, name, text, parent)
        shares_grid_cell = self._take_grid_cell(style)
        if shares_grid_cell and hides_what_is_behind(style, name):
            may_hide_text = True
        if element and is_behind_page(style) and not style.hides_own_text and _first_text(element):
            may_hide_text = True
        if is_cover(style, name):
            is_known = self.found_covers.add(style, self._box_count, parent)
            # A box with text of its own is usually a column or a menu, beside which the page leaves room.
            may_hide_text = not is_known and (may_hide_text or not text)
        if may_hide_text:
            self.counts[remarks.MAYBE_COVERED] += 1
        elif element is not None:
            is_stacked = shares_grid_cell or self._take_position(style, text, parent)
            if is_stacked and not style.hides_own_text and _first_text(element):
                self.counts[remarks.MAYBE_OVERLAPPED] += 1
            else:
                self._note_possible_overlap(style, element)
        return self._known_covers.layer(style, self._box_count, parent)

    def _note_possible_overlap(self, style: Style, element: Element) -> None:
        """Note text that is moved, and the unmoved boxes after it, which may be painted over it."""
        if not is_moved(style):
            if self._moved_passages and not self._has_filled_box:
                self._has_filled_box = hides_what_is_behind(style, element.name)
            return
        if style.hides_own_text or not _first_text(element):
            return
        if self._writer.characters and geometry.is_displaced(style.properties):
            self.counts[remarks.MAYBE_OVERLAPPED] += 1  # it may lie on the text before it
        else:
            self._moved_passages += 1

    def _take_position(self, style: Style, text: str, parent: Layer) -> bool:
        """Note where a positioned box's text begins, and return whether it may lie on that of an earlier box."""
        if not text or style.hides_own_text or not self._stack:
            return False
        container = Layer().container if style.properties.keyword("position") == "fixed" else parent.container
        parent_box = self._stack[-1].box_number
        return self._positioned_passages.add(style.properties, text, container=container, parent=parent_box)

    def _take_grid_cell(self, style: Style) -> bool:
        """Note a box's cell in its parent's grid, and return whether an earlier box has the same one."""
        cell = grid_cell(style)
        if not cell or not self._stack:
            return False
        taken = self._stack[-1].grid_cells
        is_shared = cell in taken
        taken.add(cell)
        return is_shared

    def _leave(self) -> None:
        frame = self._stack[-1]
        if frame.after is not None:
            self._add_generated(frame.after, frame)
        if frame.style.display is Display.LIST_ITEM:
            frame.writer.end_item()
        if _is_too_small(frame):
            self.counts[remarks.MAYBE_CROPPED] += 1
        self._counters.leave(len(self._stack))
        self._cascade.leave()
        frame.element.release()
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
        layer = self._place_box(style, None, frame.layer)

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
            self.counts[remarks.EMBEDDED] += 1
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
            self.counts[remarks.EMBEDDED] += 1
        elif element.name in ("frame", "iframe"):
            # Frames from other sites hold videos, maps and advertisements.
            is_own_page = not _OUTSIDE_ADDRESS.match(attributes.get("src", ""))
            if element.name == "frame" or is_own_page or "srcdoc" in attributes:
                self.counts[remarks.EMBEDDED] += 1
        if value:
            self._add_text(f" {value} ", frame.style, frame.layer, frame.writer)

    def _add_text_node(self, text: str, frame: _Frame) -> None:
        if not frame.is_collapsed:
            self._add_text(text, frame.style, frame.layer, frame.writer)
        elif not is_blank(text):
            self.counts[remarks.COLLAPSED] += 1

    def _add_text(self, text: str, style: Style, layer: Layer, writer: TextWriter) -> None:
        if layer.covered_by is not None and not is_blank(text):
            self.counts[remarks.COVERED] += 1
            writer.add_gap(Gap.WORD)
            return
        if style.remark is not None and not is_blank(text):
            self.counts[style.remark] += 1
        if style.hides_own_text:
            words = text.split()
            if style.remark is None:
                self._hidden_characters += sum(map(len, words))
            # Hidden text keeps its neighbours apart, unless it takes no room.
            if text and (words != [text] or (style.properties.fonts.own_px > 1 and not style.content_remark)):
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
                self.counts[remarks.UNKNOWN_SYMBOLS] += 1
            symbols.append(symbol or "")
        return "".join(symbols)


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
    if _is_cell_of_data not in table.memo:
        has_borders = table.attributes.get("border", "0") != "0"
        table.memo[_is_cell_of_data] = has_borders or _has_head(table)
    return table.memo[_is_cell_of_data]


def _has_head(table: Element) -> bool:
    for group in table.iter_children():
        if group.name in ("caption", "thead"):
            return True
        if group.name == "tbody":
            first_row = next(group.iter_children(), None)
            return first_row is not None and any(cell.name == "th" for cell in first_row.iter_children())
    return False


def _has_text(element: Element) -> bool:
    """Return whether an element may hold text, without searching its descendants."""
    for node in element.node.iter(include_text=True):
        if node.is_element_node or not is_blank(node.text_content or ""):
            return True
    return False


def _first_text(element: Element) -> str:
    """Return the first text inside an element, or an empty string if there is none near its beginning."""
    for node in itertools.islice(element.node.traverse(include_text=True), _MAX_SEARCHED_NODES):
        text = node.text_content if node.is_text_node else None
        if text and not is_blank(text):
            return text
    return ""


def _overrides_direction(style: Style) -> bool:
    return style.properties.keyword("unicode-bidi").endswith("override")


def _without_prefix(name: str) -> str:
    return name.rpartition(":")[2]


def _is_too_small(frame: _Frame) -> bool:
    """Return whether a box that cuts off its content has more text than could fit, even if tightly set."""
    if frame.style.display in (Display.INLINE, Display.CELL) or frame.element.name in ("html", "body"):
        return False
    width_px, height_px = geometry.cropping_size_px(frame.style.properties)
    if frame.style.properties.keyword("white-space") == "nowrap" and width_px is not None:
        height_px = 0 if frame.writer.lines - frame.start_lines <= 1 else height_px
    if height_px is None:
        return False

    font_px = max(1.0, frame.style.properties.fonts.own_px)
    max_lines = max(1, math.ceil(height_px / font_px))
    max_characters = max_lines * (width_px or WINDOW_WIDTH_PX) / (_NARROWEST_CHARACTER_EM * font_px)
    has_too_many_lines = (
        frame.writer.lines - frame.start_lines > max_lines and not frame.style.place.is_in_positioned_box
    )
    return has_too_many_lines or frame.writer.characters - frame.start_characters > max_characters
