"""Builds the error for a row that has no text in the expected field, and suggests the most likely remedy.

A *row* is one object of a JSON file or one line of a table. The data set's entry in `policy.toml` names the field that
holds the text, in its setting `field`. Messages show the names of fields, but never their values, which may be private.
"""

import json
from collections.abc import Iterator, Mapping
from typing import cast

from peers.data.formats.fields import ABSENT, MAX_NAME_LENGTH, TURN_FIELDS, Row, format_names, value_at
from swarm.errors import DataError

_MAX_SEARCH_DEPTH = 3
_TYPE_NAMES: dict[type, str] = {
    int: "a number",
    float: "a number",
    bool: "a truth value",
    list: "a list",
    dict: "an object",
}
_TURN_KEYS = ({"role", "content"}, {"from", "value"})
"""The keys of a turn in the two usual forms of chat data."""


class FieldError(DataError):
    """The text is in another field than the one that was asked for."""

    def __init__(self, problem: str, suggested_field: str) -> None:
        self.problem = problem
        """The location and the cause, without a remedy."""
        self.suggested_field = suggested_field
        """The field that holds the most text."""
        setting = f"field = {json.dumps(suggested_field, ensure_ascii=False)}"
        super().__init__(
            f"{problem}: for conversations, rename the questions to instruction and the answers to output; "
            f"else name the one with the text in the policy's [[dataset]], such as {setting}"
        )

    def __reduce__(self) -> tuple[type, tuple[str, str]]:
        return type(self), (self.problem, self.suggested_field)


def missing_text_error(row: Row, field: str, where: str, *, is_first: bool = True) -> DataError:
    """Return the error for a row whose field is missing or holds no text, with the most likely remedy.

    Args:
        field: the field that should hold the text.
        where: the row's location, with which the message begins.
        is_first: whether this is the file's first row. If not, the row is at fault, and not the policy's `field`.
    """
    value = value_at(row, field)
    problem = f"{where}: {_describe_problem(row, field, value)}"
    if not is_first:
        return DataError(f"{problem}: earlier rows have text there, so mend this row, or make its {field!r} null")

    # The rows may be conversations, while the caller reads plain text.
    chat_field = _find_chat_field(row, field)
    if chat_field:
        return DataError(f"{problem}: {_remedy_for_chat_rows(chat_field, field)}")

    # This "row" may really be a wrapper around the rows, as in {"data": [row, row, ...]}.
    if value is ABSENT and isinstance(row.get("data"), list):
        return DataError(f"{problem}: if 'data' holds the rows, give each such object a file whose name ends in .json")

    # The policy may name the wrong field.
    suggested_field = _find_longest_text(row, field)
    if isinstance(value, list) or suggested_field is None:
        return DataError(f"{problem}: write each document as one text, in a row of its own")
    return FieldError(problem, suggested_field)


def _describe_problem(row: Row, field: str, value: object) -> str:
    """Return what the row has in place of text. `value` is that of the field."""
    if value is ABSENT:
        return f"no field {field!r}, but {format_names(row)}"
    if _is_chat(value):
        return f"{field!r} is a conversation, not text"
    return f"{field!r} is {_TYPE_NAMES.get(type(value), 'a value of another type')}, not text"


def _remedy_for_chat_rows(chat_field: str, policy_field: str) -> str:
    """Name the commands that read conversations, and the setting that they need if the field's name is unusual."""
    setting = ""
    if chat_field not in (policy_field, *TURN_FIELDS):
        toml_string = json.dumps(format_names([chat_field]))  # `format_names` hides a name that is too long to show
        setting = f" with field = {toml_string} in the policy"
    return (
        f"these are chat rows, which a peer and the stage sft of a build read{setting}; for other "
        "uses, write each conversation as one text"
    )


def _find_longest_text(row: Row, field: str) -> str | None:
    """Return the dotted path of a row's longest text, preferably of one inside `field`. Return None if it has none."""
    sizes = dict(_text_sizes(row, prefix="", depth=_MAX_SEARCH_DEPTH))
    sizes_inside = {path: size for path, size in sizes.items() if path.startswith(f"{field}.")}
    candidates = sizes_inside or sizes
    return max(candidates, key=candidates.__getitem__, default=None)


def _find_chat_field(row: Row, field: str) -> str:
    """Return the name of the field that holds a conversation, or "" if there is none.

    The other fields are searched only if the row has no `field` at all.
    """
    value = value_at(row, field)
    if _is_chat(value):
        return field
    if value is ABSENT:
        for name in row:
            if _is_chat(row[name]):
                return name
    return ""


def _text_sizes(row: Row, prefix: str, depth: int) -> Iterator[tuple[str, int]]:
    """Yield the dotted path and the length of each text in a row, down to `depth` levels."""
    for name, value in row.items():
        if len(name) > MAX_NAME_LENGTH:
            continue
        if isinstance(value, str):
            yield prefix + name, len(value)
        elif isinstance(value, Mapping) and depth > 1:
            yield from _text_sizes(cast(Row, value), f"{prefix}{name}.", depth - 1)


def _is_chat(value: object) -> bool:
    if not isinstance(value, list) or not value:
        return False
    first = cast(list[object], value)[0]
    return isinstance(first, Mapping) and any(keys <= cast(Row, first).keys() for keys in _TURN_KEYS)
