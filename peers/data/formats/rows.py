"""Reads a data file of any format in `swarm.sovereignty.files.formats`, either as documents of text or as rows.

A *row* is one object of a JSON file or one line of a table, and each row's text is one document. This module picks the
reader for each format. An unreadable row is an error, whose message names the row's location but never its content.
Only rows without text are skipped.
"""

from collections.abc import Collection, Iterator
from pathlib import Path
from typing import BinaryIO

from peers.data.formats.cells import parse_structure
from peers.data.formats.columns import column_rows
from peers.data.formats.fields import UNREAD, Row, has_chat_fields, is_null, unread_field_remarks, value_at
from peers.data.formats.json_rows import json_lines, json_values
from peers.data.formats.lines import lines_of, text_parts
from peers.data.formats.missing_text import missing_text_error
from peers.data.formats.tables import csv_rows
from peers.data.formats.wiki import wiki_rows
from peers.documents.remarks import Remark, Remarks
from swarm.errors import DataError
from swarm.sovereignty.files.formats import DATA_SUFFIXES, FileKind, Format, format_of
from swarm.sovereignty.policy import Quoting
from swarm.text.decoding import LFS_POINTER, lfs_pointer_size

TEXT_FIELD = "text"
_LFS_POINTER_BYTES = 200
_BESIDE_TEXT = Remark(
    "the field 'text' is read, and not the conversation beside it",
    'to learn only the answers, set field = "messages" in the policy',
)


def documents(
    file: BinaryIO,
    name: str,
    *,
    field: str = TEXT_FIELD,
    encoding: str = "",
    quoting: Quoting = "auto",
    remarks: Remarks | None = None,
) -> Iterator[str]:
    """Yield the documents in an open file, in order. Plain text is one document, which is yielded in several parts.

    Args:
        file: an open file at its beginning. It is read piece by piece, and stays open.
        name: the file's name, which decides its format and appears in messages.
        field: the field or column that holds the text; ignored for plain text. "a.b" is the field b within a.
        encoding: the code page of a file that has no byte-order mark and is not UTF-8.
        quoting: the meaning of quotation marks in a table.
        remarks: receives the rows whose text is null or empty, and the unread fields. A null yields no document.

    Raises:
        DataError: the file or one of its rows cannot be read.
        FieldError: a row lacks the field, or has something other than text in it.
    """
    file_format = _require_format(name)
    if file_format.kind is FileKind.TEXT:
        yield from text_parts(file, name, file_format.packed, encoding)
        return
    if file_format.kind is FileKind.TOKENS:
        from peers.data.shards.text import shard_documents

        if lfs_pointer_size(file.read(_LFS_POINTER_BYTES)) is not None:
            raise DataError(f"{name}: no text, but {LFS_POINTER}")
        yield from shard_documents(Path(name))
        return

    if remarks is None:
        remarks = Remarks()
    count_remarks = remarks.counter(name)
    remark_on_other_fields = UNREAD
    skipped_rows = 0
    is_first = True
    for where, row in rows(file, name, (field,), encoding=encoding, quoting=quoting, remarks=remarks):
        text = value_at(row, field)
        if type(text) in (int, float) and not is_null(text):
            text = str(text)  # as it would be read from CSV
        elif not isinstance(text, str) and not is_null(text):
            raise missing_text_error(row, field, where, is_first=is_first)

        if is_first and field == TEXT_FIELD and has_chat_fields(row):
            remark_on_other_fields = _BESIDE_TEXT
        if len(row) > 1 or field not in row:
            count_remarks(unread_field_remarks(row, field, remark_on_other_fields))
        if is_null(text) or text == "":
            skipped_rows += 1
            remarks.note_skipped(name, skipped_rows)

        if isinstance(text, str):
            count_remarks(remarks.check(text))
            yield text
        is_first = False


def rows(
    file: BinaryIO,
    name: str,
    wanted: Collection[str],
    *,
    encoding: str = "",
    quoting: Quoting = "auto",
    remarks: Remarks | None = None,
) -> Iterator[tuple[str, Row]]:
    """Yield each row of an open file: its location for messages, and all its fields.

    Values have the types of JSON. Use `cells.parse_structure` for a list or an object that a cell spells as text.

    Args:
        wanted: the fields to read. They are matched in any letter case, and get the spelling given here. A CSV file
            must have one of them. The values of other fields show only whether those have content.

    Raises:
        DataError: the file or one of its rows cannot be read, or it is plain text.
    """
    parent_fields = {field.partition(".")[0] for field in wanted if "." in field}  # the "a" of "a.b"
    spellings = {field.lower(): field for field in (*parent_fields, *wanted)}
    for where, stored in _stored_rows(file, name, wanted, encoding, quoting, remarks or Remarks()):
        if not parent_fields and all(map(stored.__contains__, wanted)):
            yield where, stored
            continue

        row: dict[str, object] = {}
        for key, value in stored.items():
            field = spellings.get(key.strip().lower(), key)
            if field in parent_fields:
                value = parse_structure(value, where)
            is_name_taken = field in stored or field in row
            row[key if is_name_taken else field] = value
        yield where, row


def _stored_rows(
    file: BinaryIO, name: str, wanted: Collection[str], encoding: str, quoting: Quoting, remarks: Remarks
) -> Iterator[tuple[str, Row]]:
    """Return the rows as the reader for the file's format yields them."""
    file_format = _require_format(name)
    if file_format.kind in (FileKind.PARQUET, FileKind.ARROW):
        return column_rows(file, name, file_format, wanted)

    parts = text_parts(file, name, file_format.packed, encoding)
    match file_format.kind:
        case FileKind.JSON_LINES:
            return json_lines(lines_of(parts, name), name)
        case FileKind.JSON_ARRAY:
            return json_values(parts, name, wanted, remarks.counter(name))
        case FileKind.CSV | FileKind.TSV:
            return csv_rows(lines_of(parts, name), name, wanted, quoting, remarks)
        case FileKind.WIKI:
            return wiki_rows(lines_of(parts, name), name)
        case _:
            raise DataError(f"{name}: {file_format.kind} has no rows")


def describe_format(file: BinaryIO, name: str, encoding: str = "") -> str:
    """Return the name of a file's format and compression, for the user."""
    file_format = _require_format(name)
    kind = str(file_format.kind)
    if file_format.kind is FileKind.JSON_ARRAY:
        kind = _describe_json(text_parts(file, name, file_format.packed, encoding))
    return f"{kind}, {file_format.packed}" if file_format.packed else kind


def _describe_json(parts: Iterator[str]) -> str:
    """Tell from its beginning what a .json file holds, since many hold JSON lines instead of an array."""
    for part in parts:
        beginning = part.lstrip()
        if not beginning:
            continue
        if beginning.startswith("["):
            break
        first_line, line_end, _ = beginning.partition("\n")
        if not line_end or first_line.rstrip().endswith("}"):
            return str(FileKind.JSON_LINES)
        return "JSON objects"
    return str(FileKind.JSON_ARRAY)


def _require_format(name: str) -> Format:
    file_format = format_of(name)
    if file_format is None:
        raise DataError(f"{name}: no data file; their names end in {', '.join(DATA_SUFFIXES)}")
    return file_format
