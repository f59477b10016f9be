"""Reads the conversations in a file of rows, such as JSON lines, CSV or Parquet.

A *row* is one object of a JSON file or one line of a table, and a *turn* is one message of a conversation. A *layout*
is one of the usual sets of fields in which a row holds a conversation. `layouts.py` lists and parses them.

The first row decides whether a file holds conversations or text. A row with text under the policy's `field` is text,
whatever else it holds.
"""

from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import BinaryIO

from peers.data.chat.conversation import Conversation
from peers.data.chat.layouts import COLUMNS, MAIN_FIELDS, MAY_BE_TURNS, conversation_of
from peers.data.chat.tally import Cause, ConversationTally
from peers.data.chat.turns import are_turns
from peers.data.formats.fields import (
    REQUIRED_FIELDS_HINT,
    Row,
    has_chat_fields,
    is_empty,
    value_at,
)
from peers.data.formats.missing_text import FieldError
from peers.data.formats.rows import TEXT_FIELD, rows
from peers.data.formats.tables import NO_HEADER
from peers.documents.remarks import Remark, Remarks
from swarm.errors import DataError
from swarm.sovereignty.policy import Quoting

MESSAGES = "messages"


def holds_conversations(
    file: BinaryIO, name: str, *, field: str = TEXT_FIELD, encoding: str = "", quoting: Quoting = "auto"
) -> bool:
    """Return whether a file's first row is a conversation. The file must be at its beginning, and is left there.

    This never raises DataError, because reading the file afterwards reports any fault. The arguments are those of
    `peers.data.formats.rows.documents`.
    """

    def read_first_row(wanted: Collection[str]) -> tuple[str, Row | None]:
        """Return the first row with its location. It is None in an empty file, and {} if no column is wanted."""
        try:
            return next(rows(file, name, wanted, encoding=encoding, quoting=quoting), (name, None))
        except DataError as error:
            if NO_HEADER not in str(error):
                raise
            return name, {}
        finally:
            file.seek(0)

    # First look at the field that the policy names, which often settles the question.
    try:
        where, row = read_first_row((field,))
    except DataError:
        return False
    if row is None:
        return False
    value = value_at(row, field)
    try:
        if field == TEXT_FIELD and field in row:
            return not isinstance(value, str) and are_turns(value, where)
        if field not in (TEXT_FIELD, MESSAGES) or (isinstance(value, str) and not is_empty(value)):
            return are_turns(value, where)
    except DataError:
        return True  # these are turns, which exceed a parsing limit

    # The row has no text, so look for the columns of a layout.
    try:
        where, row = read_first_row(COLUMNS)
        if row is None:
            return True  # a table that has only its header
        return has_chat_fields(row) or any(are_turns(row.get(key), where) for key in MAY_BE_TURNS)
    except DataError:
        return True  # `conversations` reports the fault


def conversations(
    file: BinaryIO,
    name: str,
    *,
    field: str = TEXT_FIELD,
    encoding: str = "",
    quoting: Quoting = "auto",
    tally: ConversationTally | None = None,
    remarks: Remarks | None = None,
) -> Iterator[Conversation]:
    """Yield the conversations in an open file, in order.

    `tally` counts the rows that are skipped. The other arguments are those of `peers.data.formats.rows.documents`.

    Raises:
        DataError: the file cannot be read, or a row is malformed. The message names the location.
    """
    if remarks is None:
        remarks = Remarks()
    count_remarks = remarks.counter(name)
    null_columns: dict[str, None] = {}
    try:
        for where, row in rows(file, name, COLUMNS | {field}, encoding=encoding, quoting=quoting, remarks=remarks):
            # JSON may omit a field where a table would have null, so the first row's main fields are filled in.
            if not null_columns:
                null_columns = dict.fromkeys(key for key in row if key in MAIN_FIELDS)
            if null_columns.keys() & row:
                row = {**null_columns, **row}

            notes: list[Remark] = []
            result = conversation_of(row, where, field, notes)
            if isinstance(result, Cause):
                count_remarks(notes)
                if tally is not None:
                    tally.add(result, where, name)
            else:
                count_remarks([*notes, *remarks.check(result)])
                yield replace(result, file=name)
    except FieldError as error:
        raise DataError(f"{error.problem}: {REQUIRED_FIELDS_HINT}, so rename its columns") from None
