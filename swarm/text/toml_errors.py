"""Adds a line number to a validation error about a TOML file, because msgspec names only the path of the key."""

import re
from collections import Counter

import msgspec

_HEADER = re.compile(r"\s*(\[\[?)([^\[\]]+)\]\]?\s*(#.*)?$")
"""Matches `[table]` or `[[table]]`. Group 1 is the opening brackets, and group 2 the name."""
_KEY = re.compile(r"""\s*((?:[\w-]+|"[^"\n]*"|'[^'\n]*')(?:\s*\.\s*(?:[\w-]+|"[^"\n]*"|'[^'\n]*'))*)\s*=""")
"""Matches the key before an equals sign, which may be dotted and have quoted parts."""
_MULTILINE_QUOTES = re.compile('"""|' + "'''")
_ERROR_PATH = re.compile(r" - at `(?:key in )?\$\.?([^`]*)`$")
"""Matches the end of msgspec's message, such as " - at `$.training.inner_steps`", and captures the path."""
_UNKNOWN_FIELD = re.compile(r"unknown field `([^`]*)`")


def describe_error(text: str, error: msgspec.ValidationError, within: str = "") -> str:
    """Return the error with its line in front, such as "line 7: Expected `int`, got `str` - at `training.inner_steps`".

    Args:
        text: The whole TOML file.
        error: The error from decoding it.
        within: The key that was decoded, if only a part of the file was.
    """
    cause = str(error)
    key_path = within
    path_match = _ERROR_PATH.search(cause)
    if path_match:
        key_path += path_match[1]
        cause = cause[: path_match.start()]
    message = f"{cause} - at `{key_path}`" if key_path else cause

    # For an unknown field, msgspec names the table, but the field's own line is more useful.
    unknown_field = _UNKNOWN_FIELD.search(cause)
    if unknown_field:
        key_path = f"{key_path}.{unknown_field[1]}".lstrip(".")
    line = find_line(text, key_path) if key_path else None
    if line is None:
        return message
    return f"line {line}: {message}"


def find_line(text: str, key_path: str) -> int | None:
    """Return the line of a key such as `dataset[1].label`, or else of its nearest parent, or None if neither occurs."""
    lines = _lines_by_key_path(text)
    while key_path and key_path not in lines:
        parent_length = max(key_path.rfind("."), key_path.rfind("["), 0)
        key_path = key_path[:parent_length]
    return lines.get(key_path)


def _lines_by_key_path(text: str) -> dict[str, int]:
    """Return the first line of every table and key in the file."""
    lines: dict[str, int] = {}
    array_lengths: Counter[str] = Counter()
    table_path = ""
    closing_quotes = ""
    for number, line in enumerate(text.split("\n"), 1):
        # Inside a multi-line string, nothing is a key.
        if closing_quotes:
            if closing_quotes in line:
                closing_quotes = ""
            continue

        header = _HEADER.match(line)
        if header:
            table_path = _table_path(header[2], array_lengths, is_array_item=header[1] == "[[")
            lines.setdefault(table_path, number)
            continue

        key = _KEY.match(line)
        if key:
            key_path = ".".join(part for part in (table_path, _unquote(key[1])) if part)
            lines.setdefault(key_path, number)
            quotes = _MULTILINE_QUOTES.findall(line)
            if len(quotes) == 1:
                closing_quotes = quotes[0]
    return lines


def _table_path(header_name: str, array_lengths: Counter[str], *, is_array_item: bool) -> str:
    """Return a header's path as msgspec writes it, with an index for each array of tables, and count a new item."""
    path = ""
    parts = _unquote(header_name).split(".")
    for depth, part in enumerate(parts, 1):
        path = f"{path}.{part}".lstrip(".")
        if is_array_item and depth == len(parts):
            array_lengths[path] += 1
        if array_lengths[path]:
            path += f"[{array_lengths[path] - 1}]"
    return path


def _unquote(key: str) -> str:
    """Remove the quotes and spaces around the parts of a dotted key."""
    return ".".join(part.strip().strip("\"'") for part in key.split("."))
