"""Builds, writes and reads rows of conversations."""

import bz2
import csv
import gzip
import io
import json
import lzma
from collections.abc import Sequence
from typing import Any

import pyarrow
import pyarrow.ipc
import pyarrow.parquet

from peers.data.chat import Cause, Conversation, conversations, holds_conversations

Row = dict[str, Any]
NAMES = ("a.jsonl", "a.json", "a.parquet", "a.arrow", "a.csv", "a.tsv", "a.jsonl.gz", "a.parquet.xz", "a.csv.bz2")
CALL = {"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}


def written(rows: Sequence[Row], name: str, cell: Any = json.dumps) -> io.BytesIO:
    _, form, *packed = name.split(".")
    out = io.BytesIO()
    if form in ("jsonl", "json"):
        out.write((json.dumps(rows, indent=1) if form == "json" else "\n".join(map(json.dumps, rows))).encode())
    elif form == "parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), out)
    elif form == "arrow":
        table = pyarrow.Table.from_pylist(rows)
        with pyarrow.ipc.new_stream(out, table.schema) as writer:
            writer.write_table(table)
    else:
        text = io.StringIO()
        table = csv.writer(text, delimiter="," if form == "csv" else "\t", quoting=csv.QUOTE_ALL)
        table.writerows([rows[0], *([v if isinstance(v, str) else cell(v) for v in row.values()] for row in rows)])
        out.write(text.getvalue().encode())
    pack = {"gz": gzip.compress, "xz": lzma.compress, "bz2": bz2.compress}[packed[0]] if packed else bytes
    return io.BytesIO(pack(out.getvalue()))


def read(file: io.BytesIO, name: str, **more: Any) -> list[Conversation]:
    assert holds_conversations(file, name, field=more.get("field", "text"))
    assert file.tell() == 0
    return list(conversations(file, name, **more))


def said(conversation: Conversation | Cause) -> list[tuple[str, str]]:
    assert isinstance(conversation, Conversation)
    return [(turn["role"], turn["content"]) for turn in conversation.turns]


def turns(*texts: str) -> list[Row]:
    return [{"role": ("user", "assistant")[number % 2], "content": text} for number, text in enumerate(texts)]
