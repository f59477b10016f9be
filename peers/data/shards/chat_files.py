"""Reads files of conversations for packing into token shards, and turns their rows into tokens with loss masks.

Shapes: T tokens of P rows.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO

import numpy as np
from numpy.typing import NDArray

from peers.data.chat import Cause, ChatTemplate, Conversation, ConversationTally, conversations, holds_conversations
from peers.data.gather import DataFile, read_from
from peers.data.masks import mask_prompts
from peers.data.shards.layout import CHAT_TOKEN_TYPE
from peers.data.shards.pieces import OnProgress, TextFile
from peers.documents.remarks import Remarks
from swarm.errors import UsageError
from swarm.sovereignty.files.formats import format_of

MAX_TOKENS = 2**20
"""The limit for one packed conversation. A run cuts it again to fit its own context."""
Row = Conversation | Cause
"""A row's conversation, or the reason why it has none."""
Rows = Callable[[OnProgress, Remarks | None], Iterator[Row]]
"""A function that reads a file's rows from its beginning."""


@dataclass(frozen=True)
class ChatFile(TextFile):
    """A data file of conversations."""

    rows: Rows


class ConversationsError(UsageError):
    """A file that was being read as text holds conversations.

    This ends the command only if a tokenizer is to be trained. Otherwise packing catches it, and reads `rows` instead.
    """

    def __init__(self, name: str, rows: Rows) -> None:
        super().__init__(
            f"{name} holds conversations, and a new tokenizer has no chat template: give --tokenizer MODEL, the model "
            "that the run adopts"
        )
        self.rows = rows


def local_file(file: DataFile) -> TextFile:
    """Return a file on this machine as a `TextFile` or a `ChatFile`. Raises DataError if it is gone."""
    text = TextFile.on_disk(file)
    if not has_conversations(file):
        return text
    return ChatFile(file, text.size_bytes, text.stamp, text.parts, partial(rows_of, file))


def has_conversations(file: DataFile) -> bool:
    """Return whether a file holds conversations. An unreadable one does not, since reading it as text reports why."""
    file_format = format_of(file.name)
    if file_format is None or not file_format.has_rows:
        return False
    try:
        with Path(file.name).open("rb") as source:
            return has_conversations_in(source, file)
    except OSError:
        return False


def has_conversations_in(source: BinaryIO, file: DataFile) -> bool:
    """Return whether a file that is already open holds conversations."""
    return holds_conversations(source, file.name, field=file.field, encoding=file.encoding, quoting=file.quoting)


def conversations_in(
    source: BinaryIO, file: DataFile, tally: ConversationTally, remarks: Remarks | None
) -> Iterator[Conversation]:
    """Yield the conversations in an open file, and count the skipped rows in `tally`. Raises DataError."""
    return conversations(
        source, file.name, field=file.field, encoding=file.encoding, quoting=file.quoting, tally=tally, remarks=remarks
    )


def rows_of(file: DataFile, progress: OnProgress | None = None, remarks: Remarks | None = None) -> Iterator[Row]:
    """Yield the rows of a file on this machine, as `rows_in` does. Raises DataError."""
    return read_from(file, lambda source: rows_in(source, file, remarks), progress)


def rows_in(source: BinaryIO, file: DataFile, remarks: Remarks | None) -> Iterator[Row]:
    """Yield the rows of an open file. A skipped row is yielded as its `Cause`, so resumed packing counts it once."""
    skipped = ConversationTally()
    for conversation in conversations_in(source, file, skipped, remarks):
        yield from skipped.counts.elements()  # the rows since the previous conversation
        skipped.counts.clear()
        yield conversation
    yield from skipped.counts.elements()


def encode_rows(
    template: ChatTemplate, rows: Sequence[Row], files: Sequence[str], tally: ConversationTally
) -> tuple[NDArray[np.uint32], NDArray[np.int64]]:
    """Return the rows' tokens [T], and where each row ends [P]. A skipped row has no tokens. Raises ModelError.

    Args:
        files: the name of each row's file.
        tally: counts the rows that are skipped or cut.
    """
    row_tokens = [np.empty(0, CHAT_TOKEN_TYPE)] * len(rows)
    for index, row in enumerate(rows):
        if isinstance(row, Cause):
            tally.add(row, file=files[index])
            continue
        tokens = template.encode(row, MAX_TOKENS, tally)
        if tokens is not None:
            end = np.flatnonzero(tokens.is_target)[-1] + 1  # what follows the last target teaches nothing
            row_tokens[index] = mask_prompts(tokens.ids[:end], tokens.is_target[:end])
    return np.concatenate(row_tokens), np.cumsum([len(tokens_T) for tokens_T in row_tokens], dtype=np.int64)
