"""Finds the declarations that win for each element, by origin, importance, layer, specificity and order."""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

from selectolax.lexbor import SelectolaxError

from peers.documents.html.css import values
from peers.documents.html.css.declarations import Block, Declarations, Deferred, parse_css, read_block
from peers.documents.html.css.defaults import DEFAULT_SHEET, QUIRKS_SHEET, attribute_style
from peers.documents.html.css.effort import Effort
from peers.documents.html.css.sheets import Rule, Sheet, parse_sheet
from peers.documents.html.css.style import Style, compute_style
from peers.documents.html.css.values import Value
from peers.documents.html.css.variables import resolve
from peers.documents.html.elements import Element
from peers.documents.html.parsing import Page

_MAX_CACHED = 1024
_UNLAYERED = float("inf")

Layer = tuple[str, ...]


class Styles(NamedTuple):
    """The styles of an element and of the text that rules generate for it."""

    own: Style
    generated: dict[str, Style]
    """By pseudo-element: "marker", "before" or "after"."""


class _Entry(NamedTuple):
    rule: Rule
    is_default: bool
    layer_order: tuple[float, ...]


class RuleIndex:
    """The default rules and those of some sheets."""

    def __init__(self, sheets: list[tuple[Sheet, Layer]], has_quirks: bool) -> None:
        defaults = parse_sheet(DEFAULT_SHEET + QUIRKS_SHEET if has_quirks else DEFAULT_SHEET, has_quirks)
        self.entries = [_Entry(rule, True, ()) for rule in defaults.rules]
        """In ascending order of precedence among normal declarations."""
        self.last_frames: dict[str, Block] = {}
        self._layer_numbers: dict[Layer, int] = {}
        for sheet, outer_layer in sheets:
            self.last_frames |= sheet.last_frames
            for layer in sheet.layers:
                self._layer_order(outer_layer + layer)
            self.entries += [_Entry(rule, False, self._layer_order(outer_layer + rule.layer)) for rule in sheet.rules]
        self.entries.sort(key=lambda entry: (entry.layer_order, entry.rule.selector.specificity))

    def _layer_order(self, layer: Layer) -> tuple[float, ...]:
        """Return a key that sorts layers by their first mention, and a layer's own rules after its sublayers."""
        paths = [layer[: depth + 1] for depth in range(len(layer))]
        numbers = [self._layer_numbers.setdefault(path, len(self._layer_numbers)) for path in paths]
        return (*numbers, _UNLAYERED)

    def match(self, page: Page) -> dict[int, tuple[int, ...]]:
        """Return the positions in `entries` of the rules that match each element, by the address of its node."""
        matches: dict[int, tuple[int, ...]] = {}
        for position, entry in enumerate(self.entries):
            with suppress(SelectolaxError):  # browsers also drop a selector that they do not understand
                for node in page.tree.css(entry.rule.selector.query):
                    matches[node.mem_id] = (*matches.get(node.mem_id, ()), position)
        return matches


class Cascade:
    """Gives the elements of one page their styles."""

    def __init__(self, index: RuleIndex, page: Page, effort: Effort) -> None:
        self._index = index
        self._matches = index.match(page)
        self._has_quirks = page.has_quirks
        self._effort = effort
        # Most elements of a page are styled like an earlier one.
        self._styles: dict[tuple[Style, str, tuple[int, ...], str, str], Styles] = {}
        self._blocks: dict[str, Block] = {}

    def styles_of(self, element: Element, parent: Style) -> Styles:
        self._effort.allow_element()
        matches = self._matches.get(element.node.mem_id, ())
        hints = attribute_style(element) if element.attributes else ""
        inputs = (parent, element.name, matches, hints, element.attributes.get("style", ""))
        if inputs not in self._styles:
            if len(self._styles) >= _MAX_CACHED:
                self._styles.clear()
            self._styles[inputs] = self._compute(*inputs)
        return self._styles[inputs]

    def _compute(self, parent: Style, name: str, matches: tuple[int, ...], hints: str, inline: str) -> Styles:
        by_pseudo_element = defaultdict[str, list[_Entry]](list)
        for position in matches:
            entry = self._index.entries[position]
            by_pseudo_element[entry.rule.selector.pseudo_element].append(entry)

        declared = self._cascade(by_pseudo_element.pop("", []), self._block(hints), self._block(inline))
        own = self._style(declared, parent, name)
        generated: dict[str, Style] = {}
        for pseudo_element, entries in by_pseudo_element.items():
            declared = self._cascade(entries, self._block(""), self._block(""))
            if "content" in declared:
                generated[pseudo_element] = self._style(declared, own, "")
        return Styles(own, generated)

    def _block(self, css: str) -> Block:
        if css not in self._blocks:
            if len(self._blocks) >= _MAX_CACHED:
                self._blocks.clear()
            self._blocks[css] = read_block(parse_css(css), self._has_quirks)
        return self._blocks[css]

    def _cascade(self, entries: list[_Entry], hints: Block, inline: Block) -> Declarations:
        defaults = [entry.rule.block for entry in entries if entry.is_default]
        authored = [entry for entry in entries if not entry.is_default]
        # Among important declarations, the earlier layer wins.
        by_importance = sorted(authored, key=lambda entry: [-number for number in entry.layer_order])

        default = self._merge(block.normal for block in defaults)
        normal = self._merge([default, hints.normal, *(entry.rule.block.normal for entry in authored), inline.normal])
        important = self._merge([*(entry.rule.block.important for entry in by_importance), inline.important])
        last_frame = self._last_frame(normal | important)
        declared = self._merge([normal, last_frame, important, *(block.important for block in defaults)])

        for name, value in list(declared.items()):
            if not isinstance(value, Deferred) and values.keyword(value[0]).startswith("revert"):
                del declared[name]
                if name in default:
                    declared[name] = default[name]
        return declared

    def _merge(self, ascending: Iterable[Declarations]) -> Declarations:
        merged: Declarations = {}
        for declarations in ascending:
            self._effort.spend(len(declarations) // 8)
            merged |= declarations
        return merged

    def _last_frame(self, declared: Declarations) -> Declarations:
        """Return what an animation leaves behind. Pages often hide their text and then let it fade in."""
        fill_mode = _known(declared, "animation-fill-mode")
        result: Declarations = {}
        if any(values.keyword(token) in ("forwards", "both") for token in fill_mode):
            for token in _known(declared, "animation-name"):
                if token.type in ("ident", "string") and token.value in self._index.last_frames:
                    result |= self._index.last_frames[token.value].normal
        return result

    def _style(self, declared: Declarations, parent: Style, name: str) -> Style:
        properties, variables = resolve(declared, parent.variables, self._has_quirks, self._effort)
        self._effort.spend(sum(len(value) for value in properties.values()) // 4)
        if self._has_quirks and name == "table" and "color" not in properties:
            parent = parent.with_colour_of_body()
        return compute_style(properties, variables, parent, name)


def _known(declared: Declarations, name: str) -> Value:
    """Return the tokens of a property, with any variables left in place."""
    value = declared.get(name, ())
    return value.tokens if isinstance(value, Deferred) else value
