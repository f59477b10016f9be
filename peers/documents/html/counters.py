"""Numbers the items of lists, and makes the text that style rules put before and after an element."""

import re
from collections import Counter, defaultdict
from dataclasses import dataclass
from string import ascii_lowercase, ascii_uppercase

from peers.documents.html.css import values
from peers.documents.html.css.effort import Effort
from peers.documents.html.css.style import Display, Style
from peers.documents.html.css.values import Token, Value
from peers.documents.html.elements import Element
from peers.documents.number_formats import format_number

_LIST_ITEM = "list-item"
_LISTS = ("ol", "ul", "menu", "dir")
_BULLETS = ("", "none", "disc", "circle", "square", "disclosure-open", "disclosure-closed")
_ALPHABETS = {
    **dict.fromkeys(("lower-alpha", "lower-latin"), ascii_lowercase),
    **dict.fromkeys(("upper-alpha", "upper-latin"), ascii_uppercase),
    "lower-greek": "αβγδεζηθικλμνξοπρστυφχψω",
}
_WORD_FORMATS = {
    **dict.fromkeys(("cjk-ideographic", "simp-chinese-informal", "trad-chinese-informal"), "chineseCounting"),
    "decimal-leading-zero": "decimalZero",
    "lower-roman": "lowerRoman",
    "upper-roman": "upperRoman",
    "hebrew": "hebrew1",
    "cjk-decimal": "ideographDigital",
    "cjk-earthly-branch": "ideographZodiac",
    "cjk-heavenly-stem": "ideographTraditional",
    "japanese-informal": "japaneseCounting",
    "katakana": "aiueo",
    "katakana-iroha": "iroha",
    "hangul": "ganada",
    "hangul-consonant": "chosung",
}
"""The counter styles that Word has too, with its names for them."""
_ZERO_DIGITS = {
    "arabic-indic": 0x660,
    "persian": 0x6F0,
    "devanagari": 0x966,
    "bengali": 0x9E6,
    "gurmukhi": 0xA66,
    "gujarati": 0xAE6,
    "oriya": 0xB66,
    "tamil": 0xBE6,
    "telugu": 0xC66,
    "kannada": 0xCE6,
    "malayalam": 0xD66,
    "thai": 0xE50,
    "lao": 0xED0,
    "tibetan": 0xF20,
    "myanmar": 0x1040,
    "khmer": 0x17E0,
}
_QUOTES = {"open-quote": "“", "close-quote": "”"}
_INTEGER = re.compile(r"\s*([-+]?\d{1,9})", re.ASCII)
_ICONS = re.compile("[\ue000-\uf8ff\U000f0000-\U0010ffff]")
_MAX_NUMBER = 2**31 - 1


@dataclass
class _CounterValue:
    number: int
    depth: int
    """Of the element that has created it. The counter lasts until the end of that element's parent."""
    step: int = 1


class Counters:
    """The counters of CSS, including the one that numbers list items."""

    def __init__(self, effort: Effort) -> None:
        self._effort = effort
        self._nested = defaultdict[str, list[_CounterValue]](list)
        """For each name, the counters from the outermost to the innermost."""
        self._names_by_depth = defaultdict[int, list[str]](list)

    def enter(self, element: Element, style: Style, depth: int) -> None:
        if element.name in _LISTS:
            step = -1 if element.name == "ol" and "reversed" in element.attributes else 1
            start = _integer(element.attributes.get("start", "")) if element.name == "ol" else None
            if start is None:
                start = 1 if step == 1 else sum(_is_shown_item(child) for child in element.iter_children())
            # Unlike other counters, that of a list ends with the list.
            self._reset(_LIST_ITEM, _CounterValue(start - step, depth + 1, step))

        if style.display is Display.LIST_ITEM:
            counter = self._innermost(_LIST_ITEM, depth)
            value = _integer(element.attributes.get("value", ""))
            if _LIST_ITEM not in style.properties.keywords("counter-increment"):
                counter.number = counter.number + counter.step if value is None else value
        self.apply(style, depth)

    def apply(self, style: Style, depth: int) -> None:
        """Carry out the properties that change counters."""
        for name, number in self._changes(style.properties.tokens("counter-reset"), default=0):
            self._reset(name, _CounterValue(number, depth + (name == _LIST_ITEM)))
        for name, number in self._changes(style.properties.tokens("counter-increment"), default=1):
            self._innermost(name, depth).number += number
        for name, number in self._changes(style.properties.tokens("counter-set"), default=0):
            self._innermost(name, depth).number = number

    def leave(self, depth: int) -> None:
        """End the counters that the children of an element have created."""
        for name in self._names_by_depth.pop(depth + 1, ()):
            self._nested[name].pop()

    def marker(self, style: Style) -> str:
        """Return the number before a list item with its full stop, or an empty string for a bullet."""
        list_type = style.properties.tokens("list-style-type")
        if list_type and list_type[0].type == "string":
            return self.content(list_type[:1], None)
        counter_style = style.properties.keyword("list-style-type")
        if counter_style in _BULLETS:
            return ""
        return f"{_formatted(self._nested[_LIST_ITEM][-1].number, counter_style)}."

    def content(self, content: Value, element: Element | None) -> str:
        """Return the text for the property `content`. What follows a slash is only meant for screen readers."""
        parts: list[str] = []
        for token in values.split(content, "/")[0]:
            part = self._content_part(token, element)
            self._effort.spend(1 + len(part))
            parts.append(part)
        return _ICONS.sub("", "".join(parts))

    def _content_part(self, token: Token, element: Element | None) -> str:
        if token.type == "string":
            return token.value
        arguments = values.arguments(token) if token.type == "function" else ()
        name = arguments[0].value if arguments and arguments[0].type == "ident" else ""
        if not name:
            return _QUOTES.get(values.keyword(token), "")
        if token.lower_name == "attr" and element is not None:
            return element.attributes.get(name.lower(), "")
        if token.lower_name not in ("counter", "counters"):
            return ""

        counter_style = next(filter(None, map(values.keyword, arguments[1:])), "decimal")
        nested = self._nested.get(name) or [_CounterValue(0, 0)]
        shown = nested if token.lower_name == "counters" else nested[-1:]
        separator = next((argument.value for argument in arguments if argument.type == "string"), "")
        self._effort.spend(len(shown) * (1 + len(separator)))
        return separator.join(_formatted(counter.number, counter_style) for counter in shown)

    def _changes(self, tokens: Value, default: int) -> list[tuple[str, int]]:
        changes: list[tuple[str, int]] = []
        for token in tokens:
            self._effort.spend()
            if token.type == "ident" and token.lower_value != "none":
                changes.append((token.value, default))
            elif token.type == "number" and token.is_integer and changes:
                changes[-1] = (changes[-1][0], max(-_MAX_NUMBER, min(_MAX_NUMBER, token.int_value)))
        return changes

    def _reset(self, name: str, counter: _CounterValue) -> None:
        nested = self._nested[name]
        if nested and nested[-1].depth >= counter.depth:  # it replaces that of a sibling
            counter.depth = nested.pop().depth
        else:
            self._names_by_depth[counter.depth].append(name)
        nested.append(counter)

    def _innermost(self, name: str, depth: int) -> _CounterValue:
        if not self._nested[name]:
            self._reset(name, _CounterValue(0, depth))
        return self._nested[name][-1]


def _is_shown_item(element: Element) -> bool:
    return element.name == "li" and "hidden" not in element.attributes


def _integer(text: str) -> int | None:
    match = _INTEGER.match(text)
    return int(match[1]) if match else None


def _formatted(number: int, counter_style: str) -> str:
    """Return a number in a counter style. As in browsers, an unknown style gives digits."""
    if counter_style in _BULLETS:
        return ""
    if counter_style in _WORD_FORMATS:
        return format_number(number, _WORD_FORMATS[counter_style], Counter())
    if counter_style in _ZERO_DIGITS:
        return str(number).translate({ord("0") + digit: _ZERO_DIGITS[counter_style] + digit for digit in range(10)})
    if counter_style not in _ALPHABETS or number < 1:
        return str(number)

    alphabet = _ALPHABETS[counter_style]
    letters = ""
    while number:
        number, index = divmod(number - 1, len(alphabet))
        letters = alphabet[index] + letters
    return letters
