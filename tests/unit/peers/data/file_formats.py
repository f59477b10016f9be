"""Writes and reads documents in every supported file format."""

import bz2
import csv
import gzip
import io
import json
import lzma
from collections.abc import Callable, Sequence
from functools import partial

import pyarrow
import pyarrow.ipc
import pyarrow.parquet

from peers.data.formats import compressed
from peers.data.formats.rows import documents

zstd = compressed._zstd()
PACK: dict[str, Callable[[bytes], bytes]] = {"": bytes, ".gz": gzip.compress, ".zst": zstd.compress}
MORE_PACKS = {
    ".zstd": zstd.compress,
    ".xz": partial(lzma.compress, preset=0),
    ".bz2": partial(bz2.compress, compresslevel=1),
}


def json_lines(texts: Sequence[str]) -> bytes:
    return "".join(json.dumps({"id": n, "text": text}) + "\n" for n, text in enumerate(texts)).encode()


def json_array(texts: Sequence[str]) -> bytes:
    return json.dumps([{"id": n, "text": text} for n, text in enumerate(texts)], ensure_ascii=False, indent=1).encode()


def table(texts: Sequence[str], delimiter: str = ",") -> bytes:
    written = io.StringIO(newline="")
    writer = csv.writer(written, delimiter=delimiter)
    writer.writerow(["id", "text", "year"])
    writer.writerows([n, text, 2024] for n, text in enumerate(texts))
    return written.getvalue().encode()


def parquet(texts: Sequence[str]) -> bytes:
    written = io.BytesIO()
    columns = {"id": range(len(texts)), "text": pyarrow.array(texts, pyarrow.string())}
    pyarrow.parquet.write_table(pyarrow.table(columns), written, row_group_size=2)
    return written.getvalue()


def arrow(texts: Sequence[str | None], writer: Callable = pyarrow.ipc.new_stream) -> bytes:
    written = io.BytesIO()
    rows = pyarrow.table({"id": range(len(texts)), "text": pyarrow.array(texts, pyarrow.string())})
    with writer(written, rows.schema) as file:
        file.write_table(rows, max_chunksize=2)
    return written.getvalue()


WRITE: dict[str, Callable[[Sequence[str]], bytes]] = {
    "a.jsonl": json_lines,
    "a.ndjson": json_lines,
    "a.json": json_array,
    "b.json": json_lines,
    "a.csv": table,
    "a.tsv": lambda texts: table(texts, "\t"),
    "speeches[1].parquet": parquet,
    "a.arrow": arrow,
}


def read(data: bytes, name: str, **how: str) -> list[str]:
    return list(documents(io.BytesIO(data), name, **how))
