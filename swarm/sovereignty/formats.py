"""Tells data files by their names alone: all known endings are here. Reads nothing.

`peers.data.formats.rows` reads the files.
"""

from dataclasses import dataclass
from enum import StrEnum
from pathlib import PurePath
from typing import Literal


class Kind(StrEnum):
    """Formats of data files, in words for messages."""

    TEXT = "plain text"
    JSON_LINES = "JSON lines"
    JSON_ARRAY = "a JSON array"
    CSV = "CSV"
    TSV = "TSV"
    PARQUET = "Parquet"
    TOKENS = "token shards"


Packed = Literal["", "gz", "zst"]

_KINDS = {
    ".txt": Kind.TEXT,
    ".md": Kind.TEXT,
    ".jsonl": Kind.JSON_LINES,
    ".ndjson": Kind.JSON_LINES,
    ".json": Kind.JSON_ARRAY,
    ".csv": Kind.CSV,
    ".tsv": Kind.TSV,
    ".parquet": Kind.PARQUET,
}
TOKENS_SUFFIX = ".tokens.bin"
"""Ending of the shards that `tapestry corpus pack` writes."""
_PACKED: dict[str, Packed] = {".gz": "gz", ".zst": "zst"}

DATA_SUFFIXES = tuple(_KINDS)
"""For messages; each may have one of PACKED_SUFFIXES behind it."""
PACKED_SUFFIXES = tuple(_PACKED)


@dataclass(frozen=True)
class Format:
    kind: Kind
    packed: Packed = ""

    @property
    def has_rows(self) -> bool:
        """Whether the file holds rows with named fields, and not bare text."""
        return self.kind is not Kind.TEXT


def format_of(name: str) -> Format | None:
    """The format of a file by the ending of its name, letter case ignored; None if it is no data file.

    Hidden files are no data files, so macOS's `._*` files are left out.
    """
    path = PurePath(PurePath(name).name.lower())
    if path.name.startswith("."):
        return None
    if path.name.endswith(TOKENS_SUFFIX):
        return Format(Kind.TOKENS)
    packed = _PACKED.get(path.suffix, "")
    kind = _KINDS.get(PurePath(path.stem).suffix if packed else path.suffix)
    return None if kind is None else Format(kind, packed)
