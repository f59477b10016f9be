"""Reads the style sheets that are saved with web pages. Nothing outside the data folder is opened, or fetched."""

import os
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path, PurePath

import blake3

from peers.documents.remarks import Remark

MAX_BYTES = 2**21
"""Of all linked sheets of one page together. Parsing more could exceed the time limit of a small page."""
TOO_LARGE = Remark(
    "style sheets beyond 2 MiB for a page are not read, so text that they hide is learnt",
    "check the text with `data show --text`",
)

ReadSheet = Callable[[str], bytes | None]
"""Returns a sheet by its path in the data folder, or None if there is no such sheet."""


def read_sheet(data_folder: Path, link: str) -> bytes | None:
    """Return up to one byte more than `MAX_BYTES` of a sheet, or None. A page may give any `link`."""
    # Windows would already contact a server in order to resolve a link to it, so the link itself is checked first.
    if not _is_visible_sheet(PurePath(link)):
        return None
    try:
        root = data_folder.resolve()
        path = (root / link).resolve()
        if not _is_visible_sheet(path.relative_to(root)) or not path.is_file():
            return None
        with path.open("rb") as file:
            return file.read(MAX_BYTES + 1)
    except OSError, ValueError, RuntimeError:  # it is unreadable, lies outside, or is a loop of links
        return None


def _is_visible_sheet(path: PurePath) -> bool:
    """Return whether a relative path leads downwards to a style sheet, without any hidden name."""
    return not path.anchor and path.suffix.lower() == ".css" and not any(part.startswith(".") for part in path.parts)


def within_limit(read: ReadSheet, counts: Counter[Remark]) -> ReadSheet:
    """Return a function for one page, which takes the sheets beyond `MAX_BYTES` for missing."""
    left_bytes = MAX_BYTES

    def read_within_limit(link: str) -> bytes | None:
        nonlocal left_bytes
        sheet = read(link)
        if sheet is not None and len(sheet) > left_bytes:
            counts[TOO_LARGE] += 1
            return None
        left_bytes -= len(sheet or b"")
        return sheet

    return read_within_limit


def sheets_digest(data_folders: Iterable[Path]) -> str:
    """Return a digest of all sheets that pages in these folders could link to, or an empty string if there is none."""
    hasher = blake3.blake3()
    has_sheets = False
    for folder in sorted(set(data_folders)):
        for link in sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*.[cC][sS][sS]")):
            sheet = read_sheet(folder, link)
            if sheet is not None:
                hasher.update(os.fsencode(link) + b"\0" + blake3.blake3(sheet).digest())
                has_sheets = True
    return hasher.hexdigest() if has_sheets else ""
