"""Finds the declarations that win for each element, by origin, importance, layer, specificity and order.

As in browsers, the rules are filed by a class, an id or a name that they require of the element and of an ancestor.
An element is therefore compared with few of them, however many there are.
"""

import functools
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from peers.documents.html.css import values
from peers.documents.html.css.declarations import Block, Declarations, Deferred, parse_css, read_block
from peers.documents.html.css.defaults import DEFAULT_SHEET, QUIRKS_SHEET, attribute_style
from peers.documents.html.css.effort import Effort
from peers.documents.html.css.selectors import element_keys
from peers.documents.html.css.sheets import Rule, Sheet, parse_sheet
from peers.documents.html.css.style import Style, compute_style
from peers.documents.html.css.values import Value
from peers.documents.html.css.variables import resolve
from peers.documents.html.elements import Element

_MAX_CACHED = 1024
_UNLAYERED = float("inf")

Layer = tuple[str, ...]


class Styles(NamedTuple):
    """The styles of an element and of the text that rules generate for it."""

    own: Style
    generated: dict[str, Style]
    """By pseudo-element: "marker", "before" or "after"."""
    may_be_hidden: bool
    """Whether a rule that is not understood may hide the element."""


class _Entry(NamedTuple):
    rule: Rule
    is_default: bool
    layer_order: tuple[float, ...]


class RuleIndex:
    """The default rules and those of some sheets."""

    def __init__(self, sheets: list[tuple[Sheet, Layer]], has_quirks: bool) -> None:
        self.entries = [_Entry(rule, True, ()) for rule in _default_rules(has_quirks)]
        """In ascending order of precedence among normal declarations."""
        self.last_frames: dict[str, Block] = {}
        self._layer_numbers: dict[Layer, int] = {}
        for sheet, outer_layer in sheets:
            self.last_frames |= sheet.last_frames
            for layer in sheet.layers:
                self._layer_order(outer_layer + layer)
            self.entries += [_Entry(rule, False, self._layer_order(outer_layer + rule.layer)) for rule in sheet.rules]
        self.entries.sort(key=lambda entry: (entry.layer_order, entry.rule.selector.specificity))

        self._positions = defaultdict[str, dict[str, list[int]]](dict)
        """The positions in `entries`, by a selector's key and then by its ancestor key."""
        self.ancestor_keys = {entry.rule.selector.ancestor_key for entry in self.entries}
        for position, entry in enumerate(self.entries):
            selector = entry.rule.selector
            self._positions[selector.key].setdefault(selector.ancestor_key, []).append(position)

    def _layer_order(self, layer: Layer) -> tuple[float, ...]:
        """Return a key that sorts layers by their first mention, and a layer's own rules after its sublayers."""
        paths = [layer[: depth + 1] for depth in range(len(layer))]
        numbers = [self._layer_numbers.setdefault(path, len(self._layer_numbers)) for path in paths]
        return (*numbers, _UNLAYERED)

    def candidates(self, keys: Iterable[str], ancestor_keys: Counter[str], effort: Effort) -> Iterator[int]:
        """Yield the positions of the rules that may match an element."""
        for key in keys:
            by_ancestor = self._positions.get(key)
            if by_ancestor is None:
                continue
            fewer_keys = min(by_ancestor, ancestor_keys, key=len)
            effort.spend(len(fewer_keys) // 8)
            for ancestor_key in fewer_keys:
                if ancestor_key in ancestor_keys:
                    yield from by_ancestor.get(ancestor_key, ())


@functools.cache
def _default_rules(has_quirks: bool) -> list[Rule]:
    css = DEFAULT_SHEET + QUIRKS_SHEET if has_quirks else DEFAULT_SHEET
    return parse_sheet(css, has_quirks, Effort()).rules


class Cascade:
    """Gives the elements of one page their styles. They must be entered and left in the order of the page."""

    def __init__(self, index: RuleIndex, has_quirks: bool, effort: Effort) -> None:
        self._index = index
        self._has_quirks = has_quirks
        self._effort = effort
        self._ancestor_keys = Counter([""])
        self._keys_by_depth: list[set[str]] = []
        # Most elements of a page are styled like an earlier one.
        self._styles: dict[tuple[Style, str, tuple[int, ...], str, str], Styles] = {}
        self._blocks: dict[str, Block] = {}

    def enter(self, element: Element, parent: Style) -> Styles:
        self._effort.allow_element()
        keys = {"", *element_keys(element)}
        matches: list[int] = []
        for position in self._index.candidates(keys, self._ancestor_keys, self._effort):
            self._effort.spend()
            if self._index.entries[position].rule.selector.test(element, self._effort):
                matches.append(position)

        keys &= self._index.ancestor_keys
        self._keys_by_depth.append(keys)
        for key in keys:
            self._ancestor_keys[key] += 1

        hints = attribute_style(element) if element.attributes else ""
        inputs = (parent, element.name, tuple(sorted(matches)), hints, element.attributes.get("style", ""))
        if inputs not in self._styles:
            if len(self._styles) >= _MAX_CACHED:
                self._styles.clear()
            self._styles[inputs] = self._compute(*inputs)
        return self._styles[inputs]

    def leave(self) -> None:
        for key in self._keys_by_depth.pop():
            self._ancestor_keys[key] -= 1
            if not self._ancestor_keys[key]:
                self._ancestor_keys.pop(key)

    def _compute(self, parent: Style, name: str, matches: tuple[int, ...], hints: str, inline: str) -> Styles:
        by_pseudo_element = defaultdict[str, list[_Entry]](list)
        may_be_hidden = False
        for position in matches:
            entry = self._index.entries[position]
            if entry.rule.is_certain:
                by_pseudo_element[entry.rule.selector.pseudo_element].append(entry)
            else:
                may_be_hidden = True

        declared = self._cascade(by_pseudo_element.pop("", []), self._block(hints), self._block(inline))
        own = self._style(declared, parent, name)
        generated: dict[str, Style] = {}
        for pseudo_element, entries in by_pseudo_element.items():
            declared = self._cascade(entries, self._block(""), self._block(""))
            if "content" in declared:
                generated[pseudo_element] = self._style(declared, own, "")
        return Styles(own, generated, may_be_hidden)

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
