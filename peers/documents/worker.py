"""The parser process, which extracts the text of one file after another for its parent (`process.py`).

It limits its own processor time with a timer whose signal ends the process, so the limit also holds inside native code,
and neither a busy machine nor a suspend uses it up. Its parent watches its memory, and on Windows also its time.

A refusal never repeats a library's message, which may quote the content.
"""

import io
import os
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING, BinaryIO, cast

from peers.documents import messages
from peers.documents.compressed import DecompressionError
from peers.documents.extract import Document, documents_of
from peers.documents.garbage import without_garbage
from peers.documents.limits import ON_PROGRESS, RefusedError, out_of_memory
from peers.documents.messages import BLOCK_BYTES
from peers.documents.remarks import NO_PROSE, MailPlace, Remark
from peers.documents.timer import Timer
from swarm.platform.limits import limit_memory, prepare_limits
from swarm.platform.processes import die_with_parent, ignore_stop_signals
from swarm.platform.sockets import wait_for_pipe
from swarm.sovereignty.files.formats import FileKind

if TYPE_CHECKING:
    from _typeshed import WriteableBuffer

_NO_TEXT = Remark("documents without text are skipped")
_PDF_WITHOUT_TEXT = Remark("PDFs without text are skipped", "a scan needs OCR first, such as by ocrmypdf")
_EXCLUDED = Remark("mails that the policy excludes are left out")
_IDLE_LIMIT_S = 60
"""Without a new file for this long, the process exits, so that it takes no memory during the training."""
_CACHED_BLOCKS = 16
_BACKSTOP_FACTOR = 3
"""The kernel refuses allocations only at this multiple of the limit on memory. The parent should end the process before
that, because a native parser may take a failed allocation for damage, and return a part of the text."""

Outcome = messages.Parsed | messages.Refused | messages.MissingLibrary


class _Parent:
    """This process's ends of the two pipes. Methods raise EOFError or BrokenPipeError if the parent has gone."""

    def __init__(self) -> None:
        self._requests = io.FileIO(os.dup(0))
        self._replies = os.fdopen(os.dup(1), "wb")
        # Whatever a library prints must not get between the messages.
        null = os.open(os.devnull, os.O_RDWR)
        os.dup2(null, 0)
        os.dup2(null, 1)

    def has_request(self, limit_s: float) -> bool:
        return wait_for_pipe(self._requests.fileno(), limit_s)

    def receive(self) -> messages.Request:
        return messages.receive_request(partial(messages.read_exactly, self._read_into))

    def send(self, reply: messages.Reply) -> None:
        messages.send(self._replies, reply)

    def _read_into(self, buffer: memoryview) -> int:
        return self._requests.readinto(buffer)


class _ParentsFile(io.RawIOBase):
    """A seekable file whose blocks come from the parent."""

    def __init__(self, parent: _Parent, request: messages.Open) -> None:
        self._size_bytes = request.size_bytes
        self._position = 0
        self._block_at = lru_cache(_CACHED_BLOCKS)(partial(_fetch_block, parent, request))

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        origins = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size_bytes}
        position = origins[whence] + offset
        if position < 0:
            raise OSError("a position before the beginning")  # zipfile expects this of a file that is too short
        self._position = position
        return position

    def readinto(self, buffer: "WriteableBuffer") -> int:
        if self._position >= self._size_bytes:
            return 0
        target = memoryview(buffer)
        start = self._position % BLOCK_BYTES
        block = self._block_at(self._position - start)
        data = memoryview(block)[start : start + len(target)]
        target[: len(data)] = data
        self._position += len(data)
        return len(data)


def _fetch_block(parent: _Parent, request: messages.Open, offset: int) -> bytes:
    if offset == 0:
        return request.first_block
    parent.send(messages.ReadBlock(offset))
    block = parent.receive()
    assert isinstance(block, messages.Block)
    return block.data


def _fetch_sheet(parent: _Parent, path: str) -> bytes | None:
    parent.send(messages.ReadSheet(os.fsencode(path)))
    sheet = parent.receive()
    assert isinstance(sheet, messages.LinkedSheet)
    return sheet.data


def main(parent_pid: int) -> None:
    """Answer the requests on standard input, until the parent closes it or has no more work."""
    die_with_parent(parent_pid)
    ignore_stop_signals()
    prepare_limits()

    parent = _Parent()
    with suppress(EOFError, BrokenPipeError):
        while parent.has_request(_IDLE_LIMIT_S):
            request = parent.receive()
            assert isinstance(request, messages.Open)
            _serve_file(parent, request)


def _serve_file(parent: _Parent, request: messages.Open) -> None:
    """Send the outcome of each document of a file, for as long as the parent asks for more."""
    limit_memory(_BACKSTOP_FACTOR * request.limits.memory_bytes)
    for outcome in _outcomes(parent, request):
        parent.send(outcome)
        del outcome  # the parent now needs memory for the same text
        if isinstance(parent.receive(), messages.Close):
            return
    parent.send(messages.Finished())


def _outcomes(parent: _Parent, request: messages.Open) -> Iterator[Outcome]:
    """Yield the outcome of each document. A fault of the whole file is the last one."""
    excluded_mails = set(request.excluded_mails)
    file = cast(BinaryIO, io.BufferedReader(_ParentsFile(parent, request)))

    timer = Timer(request.limits, lambda limit_s, mail: parent.send(messages.Started(limit_s, mail)))
    ON_PROGRESS.set(timer.extend)
    timer.start(request.size_bytes)
    try:
        name = os.fsdecode(request.path)
        for document in documents_of(file, request.file_format, request.encoding, name, partial(_fetch_sheet, parent)):
            mail = document.mail
            if mail is not None and mail.number < request.first_mail:
                pass
            elif mail is not None and mail.number in excluded_mails:
                yield messages.Parsed("", [(_EXCLUDED, 1)])
            else:
                timer.start(document.size_bytes, mail)
                yield _parse(document, request)
            if mail is not None:
                timer.start(request.size_bytes)  # for the search for the next mail
    except Exception as error:  # noqa: BLE001 - parsers raise errors of any type for damaged files
        yield _explain(error, request, None)


def _parse(document: Document, request: messages.Open) -> Outcome:
    counts = Counter[Remark]()
    try:
        text = without_garbage(document.parse(counts), counts)
    except Exception as error:  # noqa: BLE001 - as above
        return _explain(error, request, document.mail)

    kind = request.file_format.kind
    # Discarded mail, for example, has been counted already.
    is_explained = counts.total() > 0 if kind in (FileKind.MAIL, FileKind.MAILBOX) else counts[NO_PROSE] > 0
    if not text and not is_explained:
        counts[_PDF_WITHOUT_TEXT if kind is FileKind.PDF else _NO_TEXT] += 1
    return messages.Parsed(text, [(remark, int(count)) for remark, count in counts.items() if count])


def _explain(error: Exception, request: messages.Open, mail: MailPlace | None) -> Outcome:
    match error:
        case RefusedError() | DecompressionError():
            return messages.Refused(str(error), mail)
        case RecursionError():
            return messages.Refused("its parts are nested hundreds of levels deep, which is too deep", mail)
        case MemoryError():
            return messages.Refused(out_of_memory(request.limits), mail, may_differ=True)
        case ImportError():
            return messages.MissingLibrary(error.name or "a library")
        case _ if mail is not None:
            return messages.Refused("it is damaged: delete it with your mail program", mail)
        case _:
            remedy = "save or copy it again, or move it out of the folder"
            return messages.Refused(f"it is damaged, or not {request.file_format.kind}: {remedy}")
