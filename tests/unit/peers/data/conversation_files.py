"""Builds rows of conversations, and writes and reads them in the supported file formats."""

import bz2
import csv
import gzip
import io
import json
import lzma
import random
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.ipc
import pyarrow.parquet

from peers.data.chat import Cause, Conversation, conversations, holds_conversations

Row = dict[str, Any]
UNCOMPRESSED_FILE_NAMES = ("a.jsonl", "a.json", "a.parquet", "a.arrow", "a.csv", "a.tsv")
FILE_NAMES = (*UNCOMPRESSED_FILE_NAMES, "a.jsonl.gz", "a.parquet.xz", "a.csv.bz2")
TOOL_CALL = {"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}
_COMPRESSORS = {"gz": gzip.compress, "xz": lzma.compress, "bz2": bz2.compress}


def make_turns(*texts: str) -> list[Row]:
    """Return turns with these texts, alternating between the user and the assistant."""
    roles = ("user", "assistant")
    return [{"role": roles[index % 2], "content": text} for index, text in enumerate(texts)]


def conversation_row(*texts: str) -> Row:
    """Return a row whose turns have these texts, beginning with the user's."""
    return {"messages": make_turns(*texts)}


def numbered_conversations(count: int) -> list[Row]:
    """Return rows of various lengths, in which both the question and the answer begin with the row's number."""
    rows = []
    for number in range(count):
        question = f"{number}" + "?" * (number % 30)
        answer = f"{number}" + "!" * (number % 7)
        rows.append(conversation_row(question, answer))
    return rows


def damage_row(row: Row, replacements: Sequence[object], rng: random.Random, *, stop_chance: float) -> Row:
    """Return a copy of a row in which one value, at a random depth, is one of the `replacements`.

    The search for that value descends into lists and objects, but stops at each with the probability `stop_chance`.
    """
    damaged = json.loads(json.dumps(row))
    container = damaged
    while True:
        key = rng.choice(list(container) if isinstance(container, dict) else range(len(container)))
        if not isinstance(container[key], dict | list) or rng.random() < stop_chance:
            break
        container = container[key]
    container[key] = rng.choice(replacements)
    return damaged


def write_json_lines(path: Path, rows: list[Row]) -> Path:
    """Write the rows to a file, and return its folder."""
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return path.parent


def make_file(rows: Sequence[Row], name: str, format_cell: Callable[[Any], str] = json.dumps) -> io.BytesIO:
    """Return a file in memory with these rows, in the format and the compression that its name implies.

    In CSV and TSV, `format_cell` writes the values that are not strings.
    """
    _, file_format, *compression = name.split(".")
    data = _encode_rows(rows, file_format, format_cell)
    if compression:
        data = _COMPRESSORS[compression[0]](data)
    return io.BytesIO(data)


def _encode_rows(rows: Sequence[Row], file_format: str, format_cell: Callable[[Any], str]) -> bytes:
    if file_format == "json":
        return json.dumps(rows, indent=1).encode()
    if file_format == "jsonl":
        return "\n".join(json.dumps(row) for row in rows).encode()
    if file_format in ("csv", "tsv"):
        text = io.StringIO()
        csv_writer = csv.writer(text, delimiter="," if file_format == "csv" else "\t", quoting=csv.QUOTE_ALL)
        csv_writer.writerow(rows[0].keys())
        for row in rows:
            csv_writer.writerow(value if isinstance(value, str) else format_cell(value) for value in row.values())
        return text.getvalue().encode()

    file = io.BytesIO()
    table = pyarrow.Table.from_pylist(rows)
    if file_format == "parquet":
        pyarrow.parquet.write_table(table, file)
    else:
        with pyarrow.ipc.new_stream(file, table.schema) as arrow_writer:
            arrow_writer.write_table(table)
    return file.getvalue()


def read_conversations(file: io.BytesIO, name: str, **options: Any) -> list[Conversation]:
    """Check that a file is recognised as conversations and is rewound afterwards, and return them."""
    assert holds_conversations(file, name, field=options.get("field", "text"))
    assert file.tell() == 0
    return list(conversations(file, name, **options))


def roles_and_texts(conversation: Conversation | Cause) -> list[tuple[str, str]]:
    """Return the role and the text of each turn. Fails for a `Cause`, which is the reason to skip a row."""
    assert isinstance(conversation, Conversation)
    return [(turn["role"], turn["content"]) for turn in conversation.turns]
