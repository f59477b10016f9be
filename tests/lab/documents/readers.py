"""Reads a file as a trainer does, or with plain pypdf for comparison."""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from peers.data.gather import DataFile, parts_of
from peers.documents.remarks import Remarks
from swarm.errors import DataError


@dataclass(frozen=True)
class Reading:
    text: str
    messages: list[str]
    """The remarks that name the file, or its refusal."""


def training_text(path: Path, remarks: Remarks) -> Iterator[bytes]:
    """Yield the bytes that a trainer would learn from a file. Raises DataError."""
    for part, _ in parts_of(DataFile(path=os.fsencode(path)), remarks=remarks):
        yield part


def read_with_tapestry(path: Path) -> Reading:
    remarks = Remarks()
    try:
        text = b"\n".join(training_text(path, remarks)).decode()
    except DataError as error:
        return Reading("", [str(error).replace(str(path), "FILE")])
    return Reading(text, [line.replace(path.name, "FILE") for line in remarks.lines if path.name in line])


def read_with_pypdf(path: Path) -> Reading:
    import pypdf  # optional

    pages = pypdf.PdfReader(path).pages
    return Reading("\n".join(page.extract_text() for page in pages), [])
