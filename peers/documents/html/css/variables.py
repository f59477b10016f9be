"""Substitutes custom properties, such as `var(--ink, black)`."""

from collections.abc import Iterable, Mapping

import tinycss2

from peers.documents.html.css import values
from peers.documents.html.css.declarations import Declarations, Deferred, expand, parse_value
from peers.documents.html.css.effort import Effort
from peers.documents.html.css.values import Token, Value

_MAX_VALUE_CHARACTERS = 2**13
"""A longer value is invalid. Variables that each repeat another would otherwise grow exponentially."""
_MAX_CHAIN = 50
_CHARACTERS_PER_STEP = 4
_VARIABLES_PER_STEP = 16

Variables = Mapping[str, str | None]
"""The text of each custom property, or None if it is invalid."""


def resolve(
    declared: Declarations, inherited: Variables, has_quirks: bool, effort: Effort
) -> tuple[dict[str, Value], Variables]:
    """Return an element's ordinary properties without variables, and the variables that its children inherit."""
    resolver = _Resolver(declared, inherited, effort)
    properties: dict[str, Value] = {}
    own_variables: dict[str, str | None] = {}
    for name, value in declared.items():
        if name.startswith("--"):
            own_variables[name] = resolver.lookup(name)
        elif isinstance(value, Deferred):
            text = resolver.substitute(value.tokens) or ""
            effort.spend(len(text) // _CHARACTERS_PER_STEP)
            longhands = expand(value.name, parse_value(text), has_quirks)
            if name in longhands:
                properties[name] = longhands[name]
        else:
            properties[name] = value

    if own_variables.items() <= inherited.items():
        return properties, inherited
    effort.spend(len(inherited) // _VARIABLES_PER_STEP)
    return properties, {**inherited, **own_variables}


class _Resolver:
    def __init__(self, declared: Declarations, inherited: Variables, effort: Effort) -> None:
        self._declared = declared
        self._inherited = inherited
        self._effort = effort
        self._resolved: dict[str, str | None] = {}
        self._chain_length = 0

    def lookup(self, name: str) -> str | None:
        declaration = self._declared.get(name)
        if not isinstance(declaration, Deferred):
            return self._inherited.get(name)
        if name not in self._resolved and self._chain_length < _MAX_CHAIN:
            self._resolved[name] = None  # which is the result if the variable refers to itself
            self._chain_length += 1
            text = self.substitute(declaration.tokens)
            self._chain_length -= 1
            keyword = (text or "").strip().lower()
            if keyword in ("inherit", "unset"):
                self._resolved[name] = self._inherited.get(name)
            elif keyword != "initial":
                self._resolved[name] = text
        return self._resolved.get(name)

    def substitute(self, tokens: Iterable[Token]) -> str | None:
        """Return the text of a value with its variables replaced, or None if one of them is missing."""
        text = ""
        for token in tokens:
            self._effort.spend()
            part = self._substitute_token(token)
            if part is None or len(text) + len(part) > _MAX_VALUE_CHARACTERS:
                return None
            text += part
        return text

    def _substitute_token(self, token: Token) -> str | None:
        if values.function_name(token) == "var":
            arguments = values.significant(token.arguments)
            if not arguments or arguments[0].type != "ident":
                return None
            text = self.lookup(arguments[0].value)
            if text is None and "," in token.arguments:
                text = self.substitute(token.arguments[token.arguments.index(",") + 1 :])
            return None if text is None else f" {text} "
        if token.type == "function":
            inner = self.substitute(token.arguments)
            return None if inner is None else f"{token.name}({inner})"
        if token.type == "() block":
            inner = self.substitute(token.content)
            return None if inner is None else f"({inner})"
        return None if token.type == "error" else tinycss2.serialize([token])
