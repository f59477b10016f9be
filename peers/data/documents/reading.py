"""Reads a file of documents through the parser process (`process.py`), and reports the remarks and refusals.

A document that cannot be read is never skipped silently. Limits on time and memory depend on the machine, so a peer
would otherwise train on other text after each start.
"""

import io
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import BinaryIO

from peers.data.documents import messages
from peers.data.documents.limits import ParserLimits
from peers.data.documents.process import parse_file
from peers.data.formats.remarks import Remark, Remarks, Unreadable
from swarm.sovereignty.files.formats import Format

EXTRACTION_VERSION = 1
"""Raise this whenever a document gives other text. Whatever was made from documents, such as a packed copy, is then
made again."""
LIMITS = ParserLimits()


def extracted(
    file: BinaryIO, name: str, file_format: Format, encoding: str, remarks: Remarks, excluded_mails: Sequence[int] = ()
) -> Iterator[str]:
    """Yield the text of a document, or of each mail in a mailbox.

    Args:
        remarks: receives the remarks, and each document that cannot be read, for which it usually raises DataError.
        excluded_mails: the numbers of the mails to leave out.
    """
    counts = Counter[Remark]()
    size_bytes = file.seek(0, io.SEEK_END)
    first_mail: int | None = 1
    while first_mail is not None:
        file.seek(0)
        request = messages.Open(
            path=os.fsencode(name),
            file_format=file_format,
            encoding=encoding,
            size_bytes=size_bytes,
            first_block=file.read(messages.BLOCK_BYTES),
            limits=LIMITS,
            first_mail=first_mail,
            excluded_mails=tuple(excluded_mails),
        )
        first_mail = None
        with closing(parse_file(file, request)) as outcomes:
            for outcome in outcomes:
                if isinstance(outcome, messages.Parsed):
                    for remark, count in outcome.counts:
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
