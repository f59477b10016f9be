"""Looks up the fields of a row, tells from their names whether it is a conversation, and reports those left unread.

A *row* is one object of a JSON file or one line of a table, and a *turn* is one message of a conversation. A `Remark`
is a notice for the data's owner, which is counted for each file and printed after reading.

Messages show the names of fields, but never their values, which may be private.
"""

import math
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from typing import Any, cast

from peers.documents.remarks import Remark

Row = Mapping[str, Any]
ABSENT = object()
"""What `value_at` returns for a field that a row lacks. None means that the field is there, and null."""
_MAX_LISTED_NAMES = 12
MAX_NAME_LENGTH = 40
"""A longer name may really be content, and is not shown."""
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


def unread_field_remarks(fields: Row, used_field: str = "", template: Remark = UNREAD) -> Iterator[Remark]:
    """Yield a notice for each field that has content but is not used, so that the data's owner can be warned.

    Args:
        fields: a row, or the part of it that is left to check.
        used_field: the name or dotted path of the one field that is used, or "" if none is.
        template: the wording of the notices. Each one is a copy of it with a field's name filled in.
    """
    for name, value in fields.items():
        if name == used_field or name.lower() in _ID_FIELDS or is_empty(value):
            continue
        if isinstance(value, dict) and used_field.startswith(f"{name}."):
            # Only a part of this object is used, such as "translation.de", so report its other parts.
            nested = {f"{name}.{key}": item for key, item in cast(Row, value).items()}
            yield from unread_field_remarks(nested, used_field, template)
        else:
            yield Remark(template.what, template.remedy, field=_name_for_message(name))


def value_at(row: Row, field: str) -> object:
    """Return the value of a field, or of a path such as "translation.de". A missing field gives `ABSENT`."""
    if field in row:
        return row[field]
    value = cast(object, row)
    for key in field.split("."):
        if value is None:
            return None
        if not isinstance(value, dict):
            return ABSENT
        value = cast(dict[str, object], value).get(key, ABSENT)
    return value


def format_names(fields: Collection[str]) -> str:
    """Return the first few names of fields as a list for a message."""
    names = [_name_for_message(name) for name in islice(fields, _MAX_LISTED_NAMES)]
    listed = ", ".join(names) or "none at all"
    omitted = len(fields) - len(names)
    return f"{listed} and {omitted:,} more" if omitted else listed


def _name_for_message(name: str) -> str:
    return name if len(name) <= MAX_NAME_LENGTH else "..."
