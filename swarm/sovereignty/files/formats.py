"""Recognises the format of a data file from its name alone, and lists all known endings (file name extensions).

The files themselves are read by `peers.data.formats.rows` and `peers.documents`.
"""

import re
from dataclasses import dataclass
from enum import StrEnum
from pathlib import PurePath
from typing import Literal

from swarm.platform import libreoffice
from swarm.sovereignty.files.patterns import normalise_name


class FileKind(StrEnum):
    """The formats of data files. Each value is the phrase that messages use for it."""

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
    OFFICE_TEXT = "an office document"
    SLIDES = "a presentation"
    SHEETS = "a spreadsheet"


Packed = Literal["", "gz", "zst", "xz", "bz2"]
"""A file's compression, or the empty string for none."""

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
    **dict.fromkeys((".docx", ".docm", ".dotx"), FileKind.DOCX),
    **dict.fromkeys((".html", ".htm", ".xhtml"), FileKind.HTML),
    ".epub": FileKind.EPUB,
    ".eml": FileKind.MAIL,
    ".mbox": FileKind.MAILBOX,
}
_CONVERTED = {
    **dict.fromkeys((".doc", ".odt", ".ott", ".fodt", ".rtf", ".wpd"), FileKind.OFFICE_TEXT),
    **dict.fromkeys((".ppt", ".pptx", ".pptm", ".pps", ".ppsx", ".potx", ".odp", ".fodp"), FileKind.SLIDES),
    **dict.fromkeys((".xls", ".xlsx", ".xlsm", ".xlsb", ".ods", ".fods"), FileKind.SHEETS),
}
_COMPONENTS: dict[FileKind, libreoffice.Component] = {
    FileKind.OFFICE_TEXT: "writer",
    FileKind.SLIDES: "impress",
    FileKind.SHEETS: "calc",
}
"""The program of LibreOffice that converts each of these kinds."""
_KINDS.update(_DOCUMENTS | _CONVERTED)
_WIKI = re.compile(r"wiki_[0-9]{2,}")
"""The names that wikiextractor gives its files. They have no ending."""
TOKENS_SUFFIX = ".tokens.bin"
"""The ending of the shards that `tapestry corpus pack` writes."""
MEGATRON_SUFFIX = ".bin"
"""The ending of the tokens that `tapestry corpus pack` can import. It is too common to make a file a data file."""
_PACKED: dict[str, Packed] = {".gz": "gz", ".zst": "zst", ".zstd": "zst", ".xz": "xz", ".bz2": "bz2"}

DATA_SUFFIXES = tuple(suffix for suffix in _KINDS if suffix not in _CONVERTED)
"""The endings that need no converter, for messages. Each may be followed by one of `PACKED_SUFFIXES`."""
PACKED_SUFFIXES = tuple(_PACKED)
"""The endings of compressed files."""


@dataclass(frozen=True)
class Format:
    """A data file's kind and compression."""

    kind: FileKind
    packed: Packed = ""

    @property
    def has_rows(self) -> bool:
        """Whether the file holds rows with named fields rather than plain text."""
        return self.kind is not FileKind.TEXT and not self.is_document

    @property
    def is_read_in_parts(self) -> bool:
        """Whether the file is a single text that may be too long for memory, and is therefore read in parts."""
        return self.kind in (FileKind.TEXT, FileKind.PDF)

    @property
    def is_document(self) -> bool:
        """Whether the text has to be extracted, as from a PDF."""
        return self.kind in _DOCUMENTS.values() or self.is_converted

    @property
    def is_converted(self) -> bool:
        """Whether LibreOffice has to convert the file before its text is extracted."""
        return self.kind in _COMPONENTS


def missing_converter(kind: FileKind) -> str:
    """Return why this machine cannot read a kind of file, with the remedy, or an empty string if it can."""
    if kind not in _COMPONENTS or libreoffice.is_installed(_COMPONENTS[kind]):
        return ""
    return f"only LibreOffice reads this format: {libreoffice.install_advice()}"


def format_of(name: str) -> Format | None:
    """Return a file's format according to its ending in any letter case, or None if it is not a data file.

    Hidden files are never data files, which excludes the `._*` files that macOS creates.
    """
    path = PurePath(PurePath(name).name.lower())
    if path.name.startswith("."):
        return None
    if path.name.endswith(TOKENS_SUFFIX):
        return Format(FileKind.TOKENS)

    packed = _PACKED.get(path.suffix, "")
    unpacked_path = PurePath(path.stem) if packed else path
    if _WIKI.fullmatch(unpacked_path.name):
        return Format(FileKind.WIKI, packed)
    if unpacked_path.suffix in _KINDS:
        return Format(_KINDS[unpacked_path.suffix], packed)
    return None


def pattern_for(name: str) -> str:
    """Return a policy pattern that matches all files with the same ending as this data file, at any depth."""
    file_format = format_of(name)
    assert file_format is not None, "only data files get patterns"
    if file_format.kind is FileKind.WIKI:
        prefix = name[: len("wiki_")]
        return f"**/{prefix}*"

    has_double_ending = file_format.packed or file_format.kind is FileKind.TOKENS
    suffix_count = 2 if has_double_ending else 1
    ending = "." + ".".join(name.split(".")[-suffix_count:])
    return f"**/*{normalise_name(ending)}"
