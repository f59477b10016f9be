"""Defines the messages between a process that reads documents (`process.py`) and its parser process (`worker.py`).

The parser process opens no data file. It asks for blocks of the file instead, so that anything seekable can be read,
including a download, and no descriptor has to be passed, which a trainer's sandbox may forbid.

    parent                    parser process
    Open                 ->
                         <-   Started, whenever a limit on time begins
                         <-   ReadBlock, as often as needed
    Block                ->
                         <-   ReadSheet, for each style sheet that a page links to
    LinkedSheet          ->
                         <-   Parsed or Refused, for one document
    Continue or Close    ->
                         <-   Finished, after the last document

On the pipes, each message is its length followed by MessagePack.
"""

import struct
from collections.abc import Callable
from typing import BinaryIO

import msgspec

from peers.documents.limits import ParserLimits
from peers.documents.remarks import MailPlace, Remark
from swarm.sovereignty.files.formats import Format

BLOCK_BYTES = 2**18
_LENGTH = struct.Struct("<I")


class _Message(msgspec.Struct, frozen=True, tag=True):
    pass


class Open(_Message, frozen=True):
    """Asks for the first document of a file."""

    path: bytes
    """The file's path from the data folder's name on, which may show that its mail is discarded."""
    file_format: Format
    encoding: str
    size_bytes: int
    first_block: bytes
    """Most files need no further block."""
    limits: ParserLimits
    first_mail: int
    """The number of the mail at which to begin, after an earlier one has ended a parser process."""
    excluded_mails: tuple[int, ...]
    data_folder: bytes = b""
    """The folder in which a page's style sheets are looked for, if the file is in one."""


class Block(_Message, frozen=True):
    """Answers `ReadBlock`."""

    data: bytes


class LinkedSheet(_Message, frozen=True):
    """Answers `ReadSheet`."""

    data: bytes | None


class Continue(_Message, frozen=True):
    """Asks for the next document of the file."""


class Close(_Message, frozen=True):
    """Says that the file's other documents are not needed."""


class Started(_Message, frozen=True):
    """Says what the parser process works on, which its parent has to know if the process dies."""

    limit_s: float
    mail: MailPlace | None = None


class ReadBlock(_Message, frozen=True):
    """Asks for the `BLOCK_BYTES` from an offset."""

    offset: int


class ReadSheet(_Message, frozen=True):
    """Asks for a style sheet by its path in the data folder."""

    path: bytes


class Parsed(_Message, frozen=True):
    """The text of one document, which may be empty, and the remarks on that document."""

    text: str
    counts: list[tuple[Remark, int]]


class Refused(_Message, frozen=True):
    """Says why a mail of a mailbox, or else the whole file, cannot be read."""

    cause: str
    mail: MailPlace | None = None
    may_differ: bool = False
    """Whether another attempt might succeed."""


class Finished(_Message, frozen=True):
    """Says that the file has no more documents."""


class MissingLibrary(_Message, frozen=True):
    """Says that a parser cannot be imported, which is no fault of the file."""

    name: str


Request = Open | Block | LinkedSheet | Continue | Close
Reply = Started | ReadBlock | ReadSheet | Parsed | Refused | Finished | MissingLibrary
_REQUESTS = msgspec.msgpack.Decoder(Request)
_REPLIES = msgspec.msgpack.Decoder(Reply)


def send(pipe: BinaryIO, message: Request | Reply) -> None:
    """Write a message to a buffered pipe. Raises OSError."""
    data = msgspec.msgpack.encode(message)
    pipe.write(_LENGTH.pack(len(data)))
    pipe.write(data)
    pipe.flush()


def receive_request(read: Callable[[int], bytearray]) -> Request:
    """Return the next request. `read` returns exactly the number of bytes that it is asked for."""
    (size_bytes,) = _LENGTH.unpack(read(_LENGTH.size))
    return _REQUESTS.decode(read(size_bytes))


def receive_reply(read: Callable[[int], bytearray]) -> Reply:
    """Return the next reply, as `receive_request` does. Raises msgspec.DecodeError."""
    (size_bytes,) = _LENGTH.unpack(read(_LENGTH.size))
    return _REPLIES.decode(read(size_bytes))


def read_exactly(read_into: Callable[[memoryview], int], size_bytes: int) -> bytearray:
    """Return bytes from a pipe, which may deliver them in pieces. Raises EOFError if its other end is closed."""
    data = bytearray(size_bytes)
    missing = memoryview(data)
    while missing:
        count = read_into(missing)
        if not count:
            raise EOFError
        missing = missing[count:]
    return data
