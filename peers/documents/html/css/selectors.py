"""Matches selectors against the elements of a page that nobody has touched yet.

cssselect2 parses them. Its own matcher is not used, because it searches all earlier siblings for each element, which
is quadratic, and because it turns a document's selectors into Python source for `eval`.
"""

# ruff: noqa: SIM905 - as literals, the lists of names would take a line for each

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from cssselect2 import parser
from tinycss2.nth import parse_nth

from peers.documents.html.css import values
from peers.documents.html.css.effort import Effort
from peers.documents.html.css.values import Token, Value
from peers.documents.html.elements import Element

Test = Callable[[Element, Effort], bool]
Syntax = Any
"""A node of cssselect2's syntax tree."""

_INACTIVE_STATES = frozenset(
    """
    active autofill buffering current focus focus-visible focus-within fullscreen future host hover indeterminate
    modal muted past picture-in-picture playing popover-open seeking stalled target target-within user-invalid
    user-valid visited -webkit-autofill -webkit-full-screen
    """.split()
)
_FORM_CONTROLS = ("button", "fieldset", "input", "optgroup", "option", "select", "textarea")
_STATES: dict[str, Callable[[Element], bool]] = {
    **dict.fromkeys(_INACTIVE_STATES, lambda _: False),
    **dict.fromkeys(("root", "scope"), lambda element: element.parent is None),
    **dict.fromkeys(("link", "any-link"), lambda element: element.name == "a" and "href" in element.attributes),
    "first-child": lambda element: element.index == 0,
    "empty": lambda element: all(node.is_comment_node for node in element.node.iter(include_text=True)),
    "checked": lambda element: "checked" in element.attributes or "selected" in element.attributes,
    "disabled": lambda element: element.name in _FORM_CONTROLS and "disabled" in element.attributes,
    "enabled": lambda element: element.name in _FORM_CONTROLS and "disabled" not in element.attributes,
    "required": lambda element: element.name in _FORM_CONTROLS and "required" in element.attributes,
    "open": lambda element: element.name in ("details", "dialog") and "open" in element.attributes,
    "defined": lambda _: True,
}
_POSITIONS = {
    "last-child": ("nth-last-child",),
    "only-child": ("nth-child", "nth-last-child"),
    "first-of-type": ("nth-of-type",),
    "last-of-type": ("nth-last-of-type",),
    "only-of-type": ("nth-of-type", "nth-last-of-type"),
}
"""The ways of counting in which an element must be the first."""
_NTH_FUNCTIONS = ("nth-child", "nth-last-child", "nth-of-type", "nth-last-of-type")
_ATTRIBUTE_OPERATORS: dict[str | None, Callable[[str, str], bool]] = {
    None: lambda actual, wanted: True,
    "=": lambda actual, wanted: actual == wanted,
    "~=": lambda actual, wanted: wanted in actual.split(),
    "|=": lambda actual, wanted: actual == wanted or actual.startswith(f"{wanted}-"),
    "^=": lambda actual, wanted: bool(wanted) and actual.startswith(wanted),
    "$=": lambda actual, wanted: bool(wanted) and actual.endswith(wanted),
    "*=": lambda actual, wanted: bool(wanted) and wanted in actual,
}
_CASELESS_ATTRIBUTES = ("align", "color", "dir", "face", "lang", "media", "rel", "target", "type", "valign")
_CHARACTERS_PER_STEP = 256


class Selector(NamedTuple):
    """One selector of a list."""

    test: Test
    specificity: tuple[int, int, int]
    pseudo_element: str
    is_understood: bool
    """If not, `test` also accepts elements that a browser may reject."""
    key: str
    """One of `element_keys` that every match has, or an empty string."""
    ancestor_key: str
    """A key that some ancestor of every match has, or an empty string."""


def compile_selector(tokens: Value, namespaces: Mapping[str, str]) -> Selector | None:
    """Return a selector, or None if it cannot be parsed."""
    try:
        selectors: list[Any] = list(parser.parse(tokens, namespaces))
        (parsed,) = selectors
        compiler = _Compiler(namespaces)
        test = compiler.compile(parsed.parsed_tree)
    except (ValueError, RecursionError, AttributeError, StopIteration):  # the last two come from truncated selectors
        return None
    key = _key(parsed.parsed_tree)
    ancestor_key = _ancestor_key(parsed.parsed_tree)
    return Selector(test, parsed.specificity, parsed.pseudo_element or "", compiler.is_understood, key, ancestor_key)


def element_keys(element: Element) -> list[str]:
    """Return the keys under which selectors that may match an element are filed."""
    keys = [element.name]
    if element.id:
        keys.append(f"#{element.id.lower()}")
    keys += [f".{name.lower()}" for name in element.classes]
    for name, value in element.attributes.items():
        keys += (f"[{name}", f"[{name}={value.lower()}")
    return keys


def _key(tree: Syntax) -> str:
    """Return the rarest key of the element that a selector's last part describes."""
    compound: Syntax = tree.right if isinstance(tree, parser.CombinedSelector) else tree
    ranked_keys = [(0, "")]
    for simple in compound.simple_selectors:
        match simple:
            case parser.IDSelector():
                ranked_keys.append((4, f"#{simple.ident.lower()}"))
            case parser.ClassSelector():
                ranked_keys.append((3, f".{simple.class_name.lower()}"))
            case parser.AttributeSelector():
                value = f"={simple.value.lower()}" if simple.operator == "=" else ""
                ranked_keys.append((2, f"[{_attribute_name(simple)}{value}"))
            case parser.LocalNameSelector():
                ranked_keys.append((1, simple.lower_local_name))
            case parser.MatchesAnySelector() | parser.SpecificityAdjustmentSelector() if len(simple.selector_list) == 1:
                ranked_keys.append((1, _key(simple.selector_list[0].parsed_tree)))
            case _:
                pass
    return max(ranked_keys)[1]


def _ancestor_key(tree: Syntax) -> str:
    keys: list[str] = []
    while isinstance(tree, parser.CombinedSelector):
        if tree.combinator in (" ", ">"):
            keys.append(_key(tree.left))
        tree = tree.left
    # Ids and classes are rarer than names.
    return max(keys, key=lambda key: (key.startswith("#"), key.startswith((".", "[")), bool(key)), default="")


def _attribute_name(selector: Syntax) -> str:
    """Return the name as HTML has it, which knows no namespaces and keeps a prefix such as "epub:"."""
    return f"{selector.namespace}:{selector.lower_name}" if selector.namespace else selector.lower_name


class _Compiler:
    """Turns the syntax tree of one selector into a test."""

    def __init__(self, namespaces: Mapping[str, str]) -> None:
        self.is_understood = True
        self._namespaces = namespaces
        self._is_negated = False

    def compile(self, tree: Syntax) -> Test:
        match tree:
            case parser.CombinedSelector():
                related = _COMBINATORS[tree.combinator](self.compile(tree.left))
                return _all_of([self.compile(tree.right), related])
            case parser.CompoundSelector():
                return _all_of([self.compile(simple) for simple in tree.simple_selectors])
            case parser.LocalNameSelector():
                name = str(tree.lower_local_name)
                return lambda element, _: element.name == name
            case parser.IDSelector():
                ident = str(tree.ident)
                return lambda element, _: element.id == element.fold_case(ident)
            case parser.ClassSelector():
                return lambda element, _: element.fold_case(tree.class_name) in element.classes
            case parser.AttributeSelector():
                return _attribute_test(tree)
            case parser.MatchesAnySelector() | parser.SpecificityAdjustmentSelector():
                return self._any_of(tree.selector_list)
            case parser.NegationSelector():
                return self._none_of(tree.selector_list)
            case parser.RelationalSelector():
                tests = [self._relative(relative) for relative in tree.selector_list]
                return lambda element, effort: any(test(element, effort) for test in tests)
            case parser.PseudoClassSelector():
                return self._pseudo_class(tree.name)
            case parser.FunctionalPseudoClassSelector():
                return self._pseudo_function(tree.name, tree.arguments)
            case _:  # a namespace
                return lambda element, _: True

    def _any_of(self, selectors: list[Syntax]) -> Test:
        tests = [self.compile(selector.parsed_tree) for selector in selectors]
        return lambda element, effort: any(test(element, effort) for test in tests)

    def _none_of(self, selectors: list[Syntax]) -> Test:
        self._is_negated = not self._is_negated
        test = self._any_of(selectors)
        self._is_negated = not self._is_negated
        return lambda element, effort: not test(element, effort)

    def _unknown(self) -> Test:
        """Return the test that lets the whole selector match most elements."""
        self.is_understood = False
        result = not self._is_negated
        return lambda element, _: result

    def _pseudo_class(self, name: str) -> Test:
        if name in _STATES:
            state = _STATES[name]
            return lambda element, _: state(element)
        if name in _POSITIONS:
            return _all_of([_nth_test(function, 0, 1, None) for function in _POSITIONS[name]])
        return self._unknown()

    def _pseudo_function(self, name: str, arguments: list[Token]) -> Test:
        if name in _NTH_FUNCTIONS:
            return self._nth(name, arguments)
        if name in ("host", "host-context"):
            return lambda element, _: False
        if name not in ("lang", "dir"):
            return self._unknown()

        wanted = [token.value.lower() for token in arguments if token.type in ("ident", "string")]
        prefixes = tuple(f"{value}-" for value in wanted)
        default = "ltr" if name == "dir" else ""
        return lambda element, effort: f"{_inherited_attribute(element, name, effort) or default}-".startswith(prefixes)

    def _nth(self, function: str, arguments: list[Token]) -> Test:
        keywords = [values.keyword(token) for token in arguments]
        end = keywords.index("of") if "of" in keywords else len(arguments)
        formula: Any = parse_nth(arguments[:end]) if values.significant(arguments[:end]) else None
        if formula is None:
            raise ValueError("the position is invalid")
        counted = None
        if "of" in keywords:
            counted = self._any_of(list(parser.parse(arguments[end + 1 :], self._namespaces)))
        step, offset = formula
        return _nth_test(function, step, offset, counted)

    def _relative(self, relative: Syntax) -> Test:
        """Return the test for one argument of `:has()`, which is matched from left to right."""
        tree = relative.selector.parsed_tree
        following: list[Test] = []
        while isinstance(tree, parser.CombinedSelector):
            following = [_has_relative(tree.combinator, _all_of([self.compile(tree.right), *following]))]
            tree = tree.left
        return _has_relative(relative.combinator, _all_of([self.compile(tree), *following]))


def _all_of(tests: list[Test]) -> Test:
    def test_all(element: Element, effort: Effort) -> bool:
        for test in tests:
            effort.spend()
            if not test(element, effort):
                return False
        return True

    return test_all


def _attribute_test(selector: Syntax) -> Test:
    name = _attribute_name(selector)
    compare = _ATTRIBUTE_OPERATORS[selector.operator]
    is_caseless = selector.case_sensitive is False or (selector.case_sensitive is None and name in _CASELESS_ATTRIBUTES)
    wanted: str = selector.value or ""

    def test(element: Element, effort: Effort) -> bool:
        actual = element.attributes.get(name)
        if actual is None:
            return False
        if selector.operator in ("~=", "*="):
            effort.spend(len(actual) // _CHARACTERS_PER_STEP)
        return compare(actual.lower(), wanted.lower()) if is_caseless else compare(actual, wanted)

    return test


def _inherited_attribute(element: Element, name: str, effort: Effort) -> str:
    ancestor: Element | None = element
    while ancestor is not None:
        effort.spend()
        value = ancestor.attributes.get(name, ancestor.attributes.get(f"xml:{name}"))
        if value is not None:
            return value.lower()
        ancestor = ancestor.parent
    return ""


def _has_parent(test: Test) -> Test:
    return lambda element, effort: element.parent is not None and test(element.parent, effort)


def _has_ancestor(test: Test) -> Test:
    def test_ancestors(element: Element, effort: Effort) -> bool:
        # Each ancestor remembers whether it or any element above it matches.
        visited: list[Element] = []
        is_found = False
        ancestor = element.parent
        while ancestor is not None and not is_found:
            if test in ancestor.memo:
                is_found = ancestor.memo[test]
                break
            visited.append(ancestor)
            is_found = test(ancestor, effort)
            ancestor = ancestor.parent
        for ancestor in visited:
            ancestor.memo[test] = is_found
        return is_found

    return test_ancestors


def _has_previous_sibling(test: Test) -> Test:
    def test_previous(element: Element, effort: Effort) -> bool:
        node = element.node.prev if element.index else None
        while node is not None and not node.is_element_node:
            effort.spend()
            node = node.prev
        return node is not None and test(Element(node, element.parent, element.index - 1, element.has_quirks), effort)

    return test_previous


def _has_earlier_sibling(test: Test) -> Test:
    def test_earlier(element: Element, effort: Effort) -> bool:
        parent = element.parent
        if parent is None:
            return False
        if test not in parent.memo:
            parent.memo[test] = next((child.index for child in parent.children if test(child, effort)), None)
        first_match: int | None = parent.memo[test]
        return first_match is not None and first_match < element.index

    return test_earlier


_COMBINATORS = {" ": _has_ancestor, ">": _has_parent, "+": _has_previous_sibling, "~": _has_earlier_sibling}


def _has_relative(combinator: str, test: Test) -> Test:
    def test_relatives(element: Element, effort: Effort) -> bool:
        if test not in element.memo:
            element.memo[test] = any(test(relative, effort) for relative in _relatives(element, combinator))
        return element.memo[test]

    return test_relatives


def _relatives(element: Element, combinator: str) -> Iterator[Element]:
    """Yield the elements that a combinator reaches when it follows `element`."""
    if combinator == ">":
        yield from element.iter_children()
    elif combinator == " ":
        pending = [element]
        while pending:
            for child in pending.pop().iter_children():
                yield child
                pending.append(child)
    elif element.parent is not None:
        siblings = element.parent.children
        end = min(len(siblings), element.index + 2) if combinator == "+" else len(siblings)
        yield from (siblings[index] for index in range(element.index + 1, end))


def _nth_test(function: str, step: int, offset: int, counted: Test | None) -> Test:
    """Return a test for whether an element's position among the `counted` siblings is `step * n + offset`."""

    def test(element: Element, effort: Effort) -> bool:
        if element.parent is None or (function == "nth-child" and counted is None):
            position = element.index + 1
        else:
            memo = element.parent.memo
            if (function, counted) not in memo:
                memo[function, counted] = _positions(element.parent, function, counted, effort)
            position = memo[function, counted][element.index]

        if position == 0 or step == 0:
            return position == offset != 0
        repetitions, remainder = divmod(position - offset, step)
        return remainder == 0 and repetitions >= 0

    return test


def _positions(parent: Element, function: str, counted: Test | None, effort: Effort) -> list[int]:
    """Return the position of each child from 1 on, or 0 for a child that is not counted."""
    groups: list[str | None] = []
    for child in parent.iter_children():
        is_counted = counted is None or counted(child, effort)
        group = child.name if function.endswith("of-type") else ""
        groups.append(group if is_counted else None)

    direction = -1 if "last" in function else 1
    seen = Counter[str | None]()
    positions: list[int] = []
    for group in groups[::direction]:
        seen[group] += 1
        positions.append(0 if group is None else seen[group])
    return positions[::direction]
