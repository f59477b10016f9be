"""Prepares selectors for lexbor, which matches them against a page that nobody has touched yet.

cssselect2 tells their specificity. Its own matcher is not used, because it turns a document's selectors into Python
source for `eval`.
"""

# ruff: noqa: SIM905 - as literals, the lists of names would take a line for each

import re
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple

import tinycss2
from cssselect2 import parser

from peers.documents.html.css.values import Value

_NEVER = ":not(*)"
_KNOWN_TO_LEXBOR = frozenset(
    """
    any-link checked disabled empty enabled first-child first-of-type has is last-child last-of-type link not nth-child
    nth-last-child nth-last-of-type nth-of-type only-child only-of-type required root where
    """.split()
)
_EQUIVALENTS = {"defined": ":is(*)", "open": "[open]", "scope": ":root"}
_PSEUDO_ELEMENT = re.compile(r"(?<!\\)::?(?:before|after|marker)$", re.IGNORECASE)
_PART = re.compile(
    r"""  "(?:\\.|[^"\\])*+" | \\.  # in strings and escapes, nothing has a meaning
        | (?<![\w-]) (?P<prefix>[\w*-]*+) \| (?!=)
        | : (?P<inherited>lang|dir) \( [\s"]*+ (?P<value>[\w-]++) [^()]*+ \)
        | : (?P<pseudo_class>[\w-]++)""",
    re.VERBOSE | re.IGNORECASE,
)


class Selector(NamedTuple):
    """One selector of a list."""

    query: str
    """What lexbor is asked for. It has no pseudo-element."""
    specificity: tuple[int, int, int]
    pseudo_element: str


def compile_selector(tokens: Value, namespaces: Mapping[str, str]) -> Selector | None:
    """Return a selector, or None if it is invalid or concerns no text, as that of a scroll bar."""
    try:
        selectors: list[Any] = list(parser.parse(tokens, namespaces))
        (parsed,) = selectors
    except ValueError, RecursionError, AttributeError, StopIteration:  # the last two come from truncated selectors
        return None
    if parsed.pseudo_element not in (None, "before", "after", "marker"):
        return None

    query = _PSEUDO_ELEMENT.sub(":is(*)", tinycss2.serialize(tokens).strip())
    query = _PART.sub(partial(_for_lexbor, namespaces), query)
    return Selector(query, parsed.specificity, parsed.pseudo_element or "")


def _for_lexbor(namespaces: Mapping[str, str], part: re.Match[str]) -> str:
    """Return an equivalent for a part of a selector that lexbor does not know."""
    if part["prefix"] is not None:
        # HTML knows no namespaces, and keeps a prefix such as "epub:" in the name of an attribute.
        is_attribute = part.string.endswith("[", 0, part.start())
        return f"{namespaces[part['prefix']]}\\:" if is_attribute and part["prefix"] in namespaces else ""
    if part["inherited"]:
        is_default = part[0].lower() == ":dir(ltr)"
        ancestor = "[dir=rtl]" if is_default else f'[{part["inherited"]}|="{part["value"]}" i]'
        return f":{'not' if is_default else 'is'}({ancestor}, {ancestor} *)"
    name = (part["pseudo_class"] or "").lower()
    if not name or name in _KNOWN_TO_LEXBOR:
        return part[0]
    # Most other pseudo-classes are states such as `:hover`, in which a fresh page is not.
    return _EQUIVALENTS.get(name, _NEVER)
