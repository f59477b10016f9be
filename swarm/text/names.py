"""Fits lists of names, and peer ids, into a line for people."""

import re
from collections.abc import Iterable

_MAX_NAMED = 8
_PEER_ID = re.compile(r"(?<![\w/])12D3KooW[1-9A-HJ-NP-Za-km-z]{36}(\w{8})\b")
"""Matches a peer id that is no part of an address or a path, and captures its end."""


def format_names(names: Iterable[str], separator: str = ", ") -> str:
    """Join names into a list that fits on a line, however many members a run has."""
    all_names = list(names)
    listed = separator.join(all_names[:_MAX_NAMED])
    omitted = len(all_names) - _MAX_NAMED
    return f"{listed} and {omitted:,} more" if omitted > 0 else listed


def shorten_peer_ids(text: str) -> str:
    """Replace each peer id in a text with its end, by which screens name a peer."""
    return _PEER_ID.sub(r"…\1", text)
