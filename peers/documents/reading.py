"""Reads a file of documents through the parser process (`process.py`), and reports the remarks and refusals.

A document that cannot be read is never skipped silently. Limits on time and memory depend on the machine, so a peer
would otherwise train on other text after each start.
"""

import io
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

from peers.documents import messages
from peers.documents.limits import ParserLimits
from peers.documents.mail_indexes import MARKED_ELSEWHERE, has_index
from peers.documents.process import abandon_when, close_idle_processes, parse_file
from peers.documents.remarks import Remark, Remarks, Unreadable
from swarm.platform.libreoffice import MAX_SILENCE_S
from swarm.sovereignty.files.formats import FileKind, Format

__all__ = ["EXTRACTION_VERSION", "LIMITS", "abandon_when", "close_idle_processes", "extracted"]

EXTRACTION_VERSION = 3
"""Raise this whenever a document, or a file with an `encoding`, gives other text. Whatever was made from such files,
such as a packed copy, is then made again."""
LIMITS = ParserLimits()


def extracted(
    file: BinaryIO,
    name: str,
    file_format: Format,
    encoding: str,
    remarks: Remarks,
    excluded_mails: Sequence[int] = (),
    depth: int = 0,
) -> Iterator[str]:
    """Yield the text of a document, or of each mail in a mailbox. A long PDF comes in several parts.

    Args:
        remarks: receives the remarks, and each document that cannot be read, for which it usually raises DataError.
        excluded_mails: the numbers of the mails to leave out.
        depth: how many parts of `name` are within the data folder, or 0 if that is unknown.
    """
    path = Path(name)
    is_indexed = file_format.kind in (FileKind.MAIL, FileKind.MAILBOX) and has_index(path)
    # A name such as "Trash" discards mail, but not if it is that of a folder above the data folder.
    path_from_data_folder = Path(*path.parts[-depth - 1 :]) if depth else path

    limits = replace(LIMITS, blocked_s=MAX_SILENCE_S) if file_format.is_converted else LIMITS
    counts = Counter[Remark]()
    size_bytes = file.seek(0, io.SEEK_END)
    first_mail: int | None = 1
    while first_mail is not None:
        file.seek(0)
        request = messages.Open(
            path=os.fsencode(path_from_data_folder),
            file_format=file_format,
            encoding=encoding,
            size_bytes=size_bytes,
            first_block=file.read(messages.BLOCK_BYTES),
            limits=limits,
            first_mail=first_mail,
            excluded_mails=tuple(excluded_mails),
            data_folder=os.fsencode(path.parents[depth - 1]) if depth else b"",
        )
        first_mail = None
        with closing(parse_file(file, request)) as outcomes:
            for outcome in outcomes:
                if isinstance(outcome, messages.Parsed):
                    found = dict(outcome.counts)
                    if is_indexed and outcome.text:
                        found[MARKED_ELSEWHERE] = 1
                    for remark, count in found.items():
                        counts[remark] += count
                        remarks.count(name, remark, counts[remark])
                    if outcome.text:
                        yield outcome.text
                    continue

                remarks.on_unreadable(Unreadable(name, outcome.cause, outcome.mail, outcome.may_differ))
                if outcome.may_differ and outcome.mail is not None:
                    # The mail may have ended the process, so another one has to continue after it.
                    first_mail = outcome.mail.number + 1
                    break
