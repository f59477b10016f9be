"""Reads the conversations in a file of rows, and tells such a file from one of text.

A file's first row decides. A row with text under the policy's `field` is text, whatever else it holds.
"""

from collections.abc import Collection, Iterator
from typing import Any, BinaryIO, cast

from peers.data.chat.conversation import Conversation
from peers.data.chat.layouts import COLUMNS, MESSAGES, NEEDS, conversation_of, has_layout
from peers.data.chat.tally import Cause, Tally
from peers.data.chat.turns import are_turns, is_null
from peers.data.formats.fields import FieldError, Row, value_at
from peers.data.formats.remarks import Remarks
from peers.data.formats.rows import TEXT_FIELD, rows
from swarm.errors import DataError
from swarm.sovereignty.files.formats import Kind, format_of
from swarm.sovereignty.policy import Quoting


def holds_conversations(
    file: BinaryIO, name: str, *, field: str = TEXT_FIELD, encoding: str = "", quoting: Quoting = "auto"
) -> bool:
    """Whether a file's first row is a conversation. The file is at its beginning, before and after.

    A file that cannot be read holds none: `documents` then names the cause. The arguments are those of `documents`.
    """

    row = _first(file, name, (field,), encoding, quoting)
    value = row[field] if row and field in row else value_at(row or {}, field)
    if isinstance(value, str) or (is_null(value) and field != MESSAGES):
        return False
    if are_turns(value) or field not in (TEXT_FIELD, MESSAGES):
        return are_turns(value)
    other = _first(file, name, COLUMNS, encoding, quoting)
    is_only_header = row is None and other == {}
    return is_only_header or has_layout(other or {})


def _first(file: BinaryIO, name: str, wanted: Collection[str], encoding: str, quoting: Quoting) -> Row | None:
    """The first row; empty if there is none, and None if it cannot be read."""
    try:
        return next((row for _, row in rows(file, name, wanted, encoding=encoding, quoting=quoting)), {})
    except DataError:
        return None
    finally:
        file.seek(0)


def conversations(
    file: BinaryIO,
    name: str,
    *,
    field: str = TEXT_FIELD,
    encoding: str = "",
    quoting: Quoting = "auto",
    tally: Tally | None = None,
    remarks: Remarks | None = None,
) -> Iterator[Conversation]:
    """The conversations in an open file, in order. The other arguments are those of `documents`.

    Args:
        tally: gets the rows that are skipped.

    Raises:
        DataError: the file cannot be read, or a row is malformed; the message names the place.
    """
    form = format_of(name)
    has_columns = form is not None and form.kind in (Kind.PARQUET, Kind.ARROW)
    wanted = COLUMNS if field == TEXT_FIELD and not has_columns else COLUMNS | {field}
    try:
        for where, row in rows(file, name, wanted, encoding=encoding, quoting=quoting, remarks=remarks):
            found = conversation_of(_without_filling(row) if has_columns else row, where, field)
            if not isinstance(found, Cause):
                yield found
            elif tally is not None:
                tally.add(found, where)
    except FieldError as error:
        raise DataError(f"{error.lack}: {NEEDS}, so rename its columns") from None


def _without_filling(value: Any, depth: int = 0) -> Any:
    """Arrow gives all objects of a column the same keys, so a tool call gets null for the other tools' arguments."""
    if isinstance(value, list):
        return [_without_filling(each, depth) for each in cast(list[Any], value)]
    if not isinstance(value, dict):
        return value
    kept = {key: each for key, each in cast(Row, value).items() if each is not None or depth < 2}
    return {key: _without_filling(each, depth + 1) for key, each in kept.items()}
