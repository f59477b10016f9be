"""Finds the text in a row, and says what a row holds instead. Messages show names of fields, and never their values."""

import json
import math
from collections.abc import Collection, Iterator, Mapping
from itertools import islice
from typing import Any, cast

from peers.data.formats.remarks import Remark
from swarm.errors import DataError

Row = Mapping[str, Any]
_ABSENT = object()
_MAX_NAMES = 12
_LONGEST_NAME = 40
_DEEPEST = 3
_KINDS: dict[type, str] = {int: "a number", float: "a number", bool: "a truth value", list: "a list", dict: "an object"}
TURN_FIELDS = ("messages", "conversations", "conversation")
"""Fields whose turns are found without a word in the policy."""
QUESTION_FIELDS = ("instruction", "prompt", "question", "query", "problem", "input", "inputs", "user", "human")
ANSWER_FIELDS = ("output", "response", "completion", "chosen", "solution", "answer", "assistant", "target", "targets")
"""Of several in a row, the first with content counts."""
REQUIRED_FIELDS_HINT = (
    "a conversation has the fields messages, or conversations, or prompt and completion, or instruction and output"
)
UNREAD = Remark("fields that are not read")
_IDS = frozenset({"", "id", "_id", "uuid", "idx", "index", "unnamed: 0", "__index_level_0__"})
"""A row's number is no content."""
_SPEAKERS = ({"role", "content"}, {"from", "value"})
"""The keys of a turn in the two usual forms of chat data."""


class FieldError(DataError):
    """The text is in another field than the one that was asked for."""

    def __init__(self, lack: str, likely: str) -> None:
        self.lack = lack
        """The place and the cause, without a remedy."""
        self.likely = likely
        """The field that holds the most text."""
        line = f"field = {json.dumps(likely, ensure_ascii=False)}"
        chats = "for conversations, rename the questions to instruction and the answers to output"
        super().__init__(
            f"{lack}: {chats}; else name the one with the text in the policy's [[dataset]], such as {line}"
        )

    def __reduce__(self) -> tuple[type, tuple[str, str]]:
        return type(self), (self.lack, self.likely)


def is_null(value: object) -> bool:
    """Whether a value is missing. pandas writes NaN for that."""
    return value is None or (isinstance(value, float) and math.isnan(value))


def is_empty(value: object) -> bool:
    """Whether a value has no content, as any format spells that."""
    return is_null(value) or value in ("", "[]", "{}", [], {})


def by_lower_name(row: Row) -> dict[str, Any]:
    """The fields under their names in lower case. Of two such names, the other keeps its capitals."""
    found: dict[str, Any] = {}
    for name, value in row.items():
        lower = name.strip().lower()
        found[name if lower in row or lower in found else lower] = value
    return found


def has_layout(row: Row) -> bool:
    """Whether a row has the fields of a conversation."""
    names = by_lower_name(row).keys()
    return bool(names & TURN_FIELDS or (names & QUESTION_FIELDS and names & ANSWER_FIELDS))


def unread_remarks(fields: Row, read: str = "", remark: Remark = UNREAD) -> Iterator[Remark]:
    """The remark for each field with content, but for the field or path that is read."""
    for name, value in fields.items():
        if name == read or name.lower() in _IDS or is_empty(value):
            continue
        if isinstance(value, dict) and read.startswith(f"{name}."):
            yield from unread_remarks({f"{name}.{key}": each for key, each in cast(Row, value).items()}, read, remark)
        else:
            yield Remark(remark.what, remark.remedy, name if len(name) <= _LONGEST_NAME else "...")


def value_at(row: Row, field: str) -> object:
    """The value of a field, or under a path such as "translation.de". A missing one is neither text nor None."""
    if field in row:
        return row[field]
    value = cast(object, row)
    for key in field.split("."):
        if value is None:
            return None
        value = cast(dict[str, object], value).get(key, _ABSENT) if isinstance(value, dict) else _ABSENT
    return value


def missing_text_error(row: Row, field: str, where: str, *, is_first: bool = True) -> DataError:
    """The refusal of a row whose field is missing or holds no text, with a way on."""
    value = value_at(row, field)
    if value is _ABSENT:
        lack = f"{where}: no field {field!r}, but {format_names(row)}"
    else:
        kind = "a conversation" if _is_chat(value) else _KINDS.get(type(value), "a value of another type")
        lack = f"{where}: {field!r} is {kind}, not text"
    if not is_first:
        return DataError(f"{lack}: earlier rows have text there, so mend this row, or make its {field!r} null")
    elsewhere = next((name for name in row if _is_chat(row[name])), "") if value is _ABSENT else ""
    if turns := field if _is_chat(value) else elsewhere:
        named = (
            "" if turns in (field, *TURN_FIELDS) else f" with field = {json.dumps(format_names([turns]))} in the policy"
        )
        return DataError(
            f"{lack}: these are chat rows, which a peer and the stage sft of a build read{named}; for other "
            f"uses, write each conversation as one text"
        )
    if value is _ABSENT and isinstance(row.get("data"), list):
        return DataError(f"{lack}: if 'data' holds the rows, give each such object a file whose name ends in .json")
    sizes = dict(_texts(row, "", _DEEPEST))
    within = {name: size for name, size in sizes.items() if name.startswith(f"{field}.")} or sizes
    if isinstance(value, list) or not within:
        return DataError(f"{lack}: write each document as one text, in a row of its own")
    return FieldError(lack, max(within, key=within.__getitem__))


def format_names(fields: Collection[str]) -> str:
    """The first names of fields. A long one may be content, and is not shown."""
    names = [name if len(name) <= _LONGEST_NAME else "..." for name in islice(fields, _MAX_NAMES)]
    more = len(fields) - len(names)
    return (", ".join(names) or "none at all") + (f" and {more:,} more" if more else "")


def _texts(row: Row, above: str, depth: int) -> Iterator[tuple[str, int]]:
    """The path and the length of each text in a row."""
    for name, value in row.items():
        if len(name) > _LONGEST_NAME:
            continue
        if isinstance(value, str):
            yield above + name, len(value)
        elif isinstance(value, Mapping) and depth > 1:
            yield from _texts(cast(Row, value), f"{above}{name}.", depth - 1)


def _is_chat(value: object) -> bool:
    first = cast(list[object], value)[0] if isinstance(value, list) and value else None
    return isinstance(first, Mapping) and any(keys <= cast(Row, first).keys() for keys in _SPEAKERS)
