"""Tells data files by their names alone: all known endings are here. Reads nothing.

`peers.data.formats.rows` and `peers.data.documents` read the files.
"""

import re
from dataclasses import dataclass
from enum import StrEnum
from pathlib import PurePath
from typing import Literal

from swarm.sovereignty.files.patterns import normalise_name


class FileKind(StrEnum):
    """Formats of data files, in words for messages."""

    TEXT = "plain text"
    JSON_LINES = "JSON lines"
    JSON_ARRAY = "a JSON array"
    CSV = "CSV"
    TSV = "TSV"
    PARQUET = "Parquet"
    ARROW = "Arrow"
    WIKI = "a Wikipedia extract"
    TOKENS = "token shards"
    PDF = "PDF"
    DOCX = "DOCX"
    HTML = "HTML"
    EPUB = "EPUB"
    MAIL = "a mail"
    MAILBOX = "a mailbox"


Packed = Literal["", "gz", "zst", "xz", "bz2"]

_KINDS = {
    ".txt": FileKind.TEXT,
    ".md": FileKind.TEXT,
    ".jsonl": FileKind.JSON_LINES,
    ".ndjson": FileKind.JSON_LINES,
    ".json": FileKind.JSON_ARRAY,
    ".csv": FileKind.CSV,
    ".tsv": FileKind.TSV,
    ".parquet": FileKind.PARQUET,
    ".arrow": FileKind.ARROW,
}
_DOCUMENTS = {
    ".pdf": FileKind.PDF,
    ".docx": FileKind.DOCX,
    **dict.fromkeys((".html", ".htm", ".xhtml"), FileKind.HTML),
    ".epub": FileKind.EPUB,
    ".eml": FileKind.MAIL,
    ".mbox": FileKind.MAILBOX,
}
_KINDS.update(_DOCUMENTS)
_WIKI = re.compile(r"wiki_[0-9]{2,}")
"""The names that wikiextractor gives its files. They have no ending."""
TOKENS_SUFFIX = ".tokens.bin"
"""Ending of the shards that `tapestry corpus pack` writes."""
_PACKED: dict[str, Packed] = {".gz": "gz", ".zst": "zst", ".zstd": "zst", ".xz": "xz", ".bz2": "bz2"}

DATA_SUFFIXES = tuple(_KINDS)
"""For messages; each may have one of PACKED_SUFFIXES behind it."""
PACKED_SUFFIXES = tuple(_PACKED)


@dataclass(frozen=True)
class Format:
    kind: FileKind
    packed: Packed = ""

    @property
    def has_rows(self) -> bool:
        """Whether the file holds rows with named fields, and not bare text."""
        return self.kind is not FileKind.TEXT and not self.is_document

    @property
    def is_document(self) -> bool:
        """Whether the text has to be extracted."""
        return self.kind in _DOCUMENTS.values()


def format_of(name: str) -> Format | None:
    """The format of a file by the ending of its name, letter case ignored; None if it is no data file.

    Hidden files are no data files, so macOS's `._*` files are left out.
    """
    path = PurePath(PurePath(name).name.lower())
    if path.name.startswith("."):
        return None
    if path.name.endswith(TOKENS_SUFFIX):
        return Format(FileKind.TOKENS)
    packed = _PACKED.get(path.suffix, "")
    inner = PurePath(path.stem) if packed else path
    kind = FileKind.WIKI if _WIKI.fullmatch(inner.name) else _KINDS.get(inner.suffix)
    return None if kind is None else Format(kind, packed)


def pattern_for(name: str) -> str:
    """A policy's pattern for all files that end like this data file, at any depth."""
    form = format_of(name)
    assert form is not None, "only data files get patterns"
    if form.kind is FileKind.WIKI:
        return f"**/{name[: len('wiki_')]}*"
    endings = "." + ".".join(name.split(".")[-2 if form.packed or form.kind is FileKind.TOKENS else -1 :])
    return f"**/*{normalise_name(endings)}"
