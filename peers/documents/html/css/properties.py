"""Gives typed access to the properties of one element."""

from collections.abc import Mapping

from peers.documents.html.css import values
from peers.documents.html.css.declarations import parse_value
from peers.documents.html.css.values import FontSizes, Token, Value

_INHERITED = {
    "color": "black",
    "direction": "ltr",
    "font-family": "serif",
    "font-size": "medium",
    "font-size-adjust": "none",
    "letter-spacing": "normal",
    "line-height": "normal",
    "list-style-type": "disc",
    "text-indent": "0",
    "text-shadow": "none",
    "visibility": "visible",
    "white-space": "normal",
    "-webkit-text-fill-color": "currentcolor",
    "-webkit-text-security": "none",
    "-webkit-text-stroke": "0",
}
"""The properties that pass from parent to child, with their initial values."""
_INITIAL_VALUES = {name: parse_value(css) for name, css in _INHERITED.items()}


class Properties:
    """The values of an element's properties. One that is missing has its initial value."""

    def __init__(self, declared: Mapping[str, Value], parent: Properties | None) -> None:
        parent_values: dict[str, Value] = parent._values if parent else {}
        self._values: dict[str, Value] = {name: parent_values[name] for name in _INHERITED if name in parent_values}
        self.own: set[str] = set()
        """The properties that the element does not simply inherit."""
        self.fonts = FontSizes()
        for name, value in declared.items():
            keyword = values.keyword(value[0])
            if keyword == "inherit" and name not in _INHERITED:
                value = parent_values.get(name, ())
            elif keyword == "initial":
                value = _INITIAL_VALUES.get(name, ())
            elif keyword in ("inherit", "unset", "revert", "revert-layer"):
                continue
            if value:
                self._values[name] = value
                self.own.add(name)

    def tokens(self, name: str) -> Value:
        return self._values.get(name, ())

    def keyword(self, name: str) -> str:
        """Return the first token of a value in lower case, or an empty string if that is no keyword."""
        return values.keyword(self._values[name][0]) if name in self._values else ""

    def keywords(self, name: str) -> set[str]:
        return {values.keyword(token) for token in self.tokens(name)}

    def functions(self, name: str) -> list[Token]:
        return [token for token in self.tokens(name) if token.type == "function"]

    def length_px(self, name: str, percent_of: float | None = None) -> float | None:
        """Return a length, or None if it is automatic or depends on the layout."""
        return values.length_px(self._values[name][0], self.fonts, percent_of) if name in self._values else None
