"""Looks up the fields of a row, and builds the error for a row that has no text in the expected field.

A *row* is one object of a JSON file or one line of a table, and a *turn* is one message of a conversation. The data
set's entry in `policy.toml` names the field that holds the text, in its setting `field`.

Messages show the names of fields, but never their values, which may be private.
"""

import json
import math
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from typing import Any, cast

from peers.data.formats.remarks import Remark
from swarm.errors import DataError

Row = Mapping[str, Any]
_ABSENT = object()
_MAX_LISTED_NAMES = 12
_MAX_NAME_LENGTH = 40
"""A longer name may really be content, and is not shown."""
_MAX_SEARCH_DEPTH = 3
_TYPE_NAMES: dict[type, str] = {
    int: "a number",
    float: "a number",
    bool: "a truth value",
    list: "a list",
    dict: "an object",
}
TURN_FIELDS = ("messages", "conversations", "conversation")
"""The fields whose turns are found even if the policy does not name them."""
QUESTION_FIELDS = ("instruction", "prompt", "question", "query", "problem", "input", "inputs", "user", "human")
ANSWER_FIELDS = ("output", "response", "completion", "chosen", "solution", "answer", "assistant", "target", "targets")
"""If a row has several of these, the first one with content counts."""
REQUIRED_FIELDS_HINT = (
    "a conversation has the fields messages, or conversations, or prompt and completion, or instruction and output"
)
UNREAD = Remark("fields that are not read")
"""The notice for the data's owner that some fields of a row have content, but are not used."""
_ID_FIELDS = frozenset({"", "id", "_id", "uuid", "idx", "index", "unnamed: 0", "__index_level_0__"})
"""Fields that only identify a row, and are therefore not reported as unread."""
_TURN_KEYS = ({"role", "content"}, {"from", "value"})
"""The keys of a turn in the two usual forms of chat data."""


class FieldError(DataError):
    """The text is in another field than the one that was asked for."""

    def __init__(self, problem: str, likely: str) -> None:
        self.problem = problem
        """The location and the cause, without a remedy."""
        self.likely = likely
        """The field that holds the most text."""
        setting = f"field = {json.dumps(likely, ensure_ascii=False)}"
        super().__init__(
            f"{problem}: for conversations, rename the questions to instruction and the answers to output; "
            f"else name the one with the text in the policy's [[dataset]], such as {setting}"
        )

    def __reduce__(self) -> tuple[type, tuple[str, str]]:
        return type(self), (self.problem, self.likely)


def is_null(value: object) -> bool:
    """Return whether a value is missing, which pandas writes as NaN."""
    return value is None or (isinstance(value, float) and math.isnan(value))


def is_empty(value: object) -> bool:
    """Return whether a value has no content, in the spelling of any format."""
    return is_null(value) or value in ("", "[]", "{}", [], {})


def with_lower_case_names(row: Row) -> dict[str, Any]:
    """Return a copy of a row with its names stripped and in lower case. A name that would clash stays unchanged."""
    fields: dict[str, Any] = {}
    for name, value in row.items():
        lower = name.strip().lower()
        # With both "Text" and "text" in a row, "Text" keeps its spelling so that neither value is lost.
        is_taken = lower in row or lower in fields
        fields[name if is_taken else lower] = value
    return fields


def has_chat_fields(row: Row) -> bool:
    """Return whether a row is a conversation, judging by its field names: it has turns, or a question and an answer."""
    names = with_lower_case_names(row).keys()
    if names & TURN_FIELDS:
        return True
    return bool(names & QUESTION_FIELDS and names & ANSWER_FIELDS)


def unread_field_remarks(fields: Row, read: str = "", remark: Remark = UNREAD) -> Iterator[Remark]:
    """Yield a notice for each field that has content but is not used, so that the data's owner can be warned.

    Args:
        fields: a row, or the part of it that is left to check.
        read: the name or dotted path of the one field that is used, or "" if none is.
        remark: the wording of the notices. Each one is a copy of it with a field's name filled in.
    """
    for name, value in fields.items():
        if name == read or name.lower() in _ID_FIELDS or is_empty(value):
            continue
        if isinstance(value, dict) and read.startswith(f"{name}."):
            nested = {f"{name}.{key}": item for key, item in cast(Row, value).items()}
            yield from unread_field_remarks(nested, read, remark)
        else:
            yield Remark(remark.what, remark.remedy, name if len(name) <= _MAX_NAME_LENGTH else "...")


def value_at(row: Row, field: str) -> object:
    """Return the value of a field, or of a path such as "translation.de".

    A missing field gives a sentinel, which is neither a string nor None.
    """
    if field in row:
        return row[field]
    value = cast(object, row)
    for key in field.split("."):
        if value is None:
            return None
        if not isinstance(value, dict):
            return _ABSENT
        value = cast(dict[str, object], value).get(key, _ABSENT)
    return value


def missing_text_error(row: Row, field: str, where: str, *, is_first: bool = True) -> DataError:
    """Return the error for a row whose field is missing or holds no text, with the most likely remedy.

    Args:
        field: the field that should hold the text.
        where: the row's location, with which the message begins.
        is_first: whether this is the file's first row. If not, the row is at fault, and not the policy's `field`.
    """
    # First describe the problem. The rest of the function tries the possible causes in turn, each with its remedy.
    value = value_at(row, field)
    if value is _ABSENT:
        problem = f"{where}: no field {field!r}, but {format_names(row)}"
    elif _is_chat(value):
        problem = f"{where}: {field!r} is a conversation, not text"
    else:
        problem = f"{where}: {field!r} is {_TYPE_NAMES.get(type(value), 'a value of another type')}, not text"
    if not is_first:
        return DataError(f"{problem}: earlier rows have text there, so mend this row, or make its {field!r} null")

    # The rows are conversations, but the caller reads plain text.
    chat_field = _find_chat_field(row, field)
    if chat_field:
        setting = ""
        if chat_field not in (field, *TURN_FIELDS):
            # `format_names` hides a name that is too long to show, and `json.dumps` adds the quotes that TOML needs.
            setting = f" with field = {json.dumps(format_names([chat_field]))} in the policy"
        return DataError(
            f"{problem}: these are chat rows, which a peer and the stage sft of a build read{setting}; for other "
            f"uses, write each conversation as one text"
        )

    # This "row" is really a wrapper around the rows, as in {"data": [row, row, ...]}.
    if value is _ABSENT and isinstance(row.get("data"), list):
        return DataError(f"{problem}: if 'data' holds the rows, give each such object a file whose name ends in .json")

    # The policy names the wrong field. Suggest the longest text, preferably one inside the field that it names.
    sizes = dict(_text_sizes(row, "", _MAX_SEARCH_DEPTH))
    sizes_inside = {path: size for path, size in sizes.items() if path.startswith(f"{field}.")}
    candidates = sizes_inside or sizes
    if isinstance(value, list) or not candidates:
        return DataError(f"{problem}: write each document as one text, in a row of its own")
    return FieldError(problem, max(candidates, key=candidates.__getitem__))


def format_names(fields: Collection[str]) -> str:
    """Return the first few names of fields as a list for a message."""
    names = [name if len(name) <= _MAX_NAME_LENGTH else "..." for name in islice(fields, _MAX_LISTED_NAMES)]
    listed = ", ".join(names) or "none at all"
    omitted = len(fields) - len(names)
    return f"{listed} and {omitted:,} more" if omitted else listed


def _find_chat_field(row: Row, field: str) -> str:
    """Return the name of the field that holds a conversation, or "" if there is none.

    The other fields are searched only if the row has no `field` at all.
    """
    value = value_at(row, field)
    if _is_chat(value):
        return field
    if value is _ABSENT:
        for name in row:
            if _is_chat(row[name]):
                return name
    return ""


def _text_sizes(row: Row, prefix: str, depth: int) -> Iterator[tuple[str, int]]:
    """Yield the dotted path and the length of each text in a row, down to `depth` levels."""
    for name, value in row.items():
        if len(name) > _MAX_NAME_LENGTH:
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
