"""Encodes documents in every supported file format and compression, and reads them back."""

import bz2
import csv
import gzip
import io
import json
import lzma
from collections.abc import Callable, Sequence
from compression import zstd
from functools import partial

import pyarrow
import pyarrow.ipc
import pyarrow.parquet

from peers.data.formats.rows import documents

GIT_LFS_POINTER = b"version https://git-lfs.github.com/spec/v1\noid sha256:" + b"7" * 64 + b"\nsize 4096000\n"
"""What a clone holds in place of a large file until `git lfs pull` downloads it."""
WIKIPEDIA_EXTRACT = (
    '<doc id="1" url="https://example.org/1" title="Ferry">\nFerry\n\nRopes &amp; winches.\nA second line.\n\n</doc>\n'
    '<doc id="2" url="https://example.org/2" title="Ferries">\nFerries\n\n\n\n</doc>\n'
    '<doc id="3" url="https://example.org/3" title="Tide">\nTide\n\nIt turns.\n\n</doc>\n'
)
"""Three articles as wikiextractor writes them. The second has only a title."""

COMPRESSORS: dict[str, Callable[[bytes], bytes]] = {
    "": bytes,
    ".gz": gzip.compress,
    ".zst": zstd.compress,
    ".zstd": zstd.compress,
    ".xz": partial(lzma.compress, preset=0),
    ".bz2": partial(bz2.compress, compresslevel=1),
}
"""The compression for each ending of a file name. The empty ending leaves the data as it is."""


def encode_json_lines(texts: Sequence[str | None]) -> bytes:
    return "".join(json.dumps({"id": number, "text": text}) + "\n" for number, text in enumerate(texts)).encode()


def encode_json_array(texts: Sequence[str | None]) -> bytes:
    rows = [{"id": number, "text": text} for number, text in enumerate(texts)]
    return json.dumps(rows, ensure_ascii=False, indent=1).encode()


def encode_csv(texts: Sequence[str | None], delimiter: str = ",") -> bytes:
    file = io.StringIO(newline="")
    writer = csv.writer(file, delimiter=delimiter)
    writer.writerow(["id", "text", "year"])
    writer.writerows([number, text, 2024] for number, text in enumerate(texts))
    return file.getvalue().encode()


def encode_parquet(texts: Sequence[str | None]) -> bytes:
    file = io.BytesIO()
    pyarrow.parquet.write_table(_make_table(texts), file, row_group_size=2)
    return file.getvalue()


def encode_arrow(texts: Sequence[str | None], open_writer: Callable = pyarrow.ipc.new_stream) -> bytes:
    file = io.BytesIO()
    table = _make_table(texts)
    with open_writer(file, table.schema) as writer:
        writer.write_table(table, max_chunksize=2)
    return file.getvalue()


def _make_table(texts: Sequence[str | None]) -> pyarrow.Table:
    return pyarrow.table({"id": range(len(texts)), "text": pyarrow.array(texts, pyarrow.string())})


ENCODERS: dict[str, Callable[[Sequence[str | None]], bytes]] = {
    "a.jsonl": encode_json_lines,
    "a.ndjson": encode_json_lines,
    "a.json": encode_json_array,
    "b.json": encode_json_lines,  # many published ".json" files hold JSON lines
    "a.csv": encode_csv,
    "a.tsv": partial(encode_csv, delimiter="\t"),
    "speeches[1].parquet": encode_parquet,  # the brackets must not be taken for a pattern
    "a.arrow": encode_arrow,
}
"""A file name for each format, with the function that encodes texts as the rows of such a file."""


def read_documents(content: bytes, name: str, **options: str) -> list[str]:
    """Return the documents that Tapestry reads from a file with this content and name."""
    return list(documents(io.BytesIO(content), name, **options))
