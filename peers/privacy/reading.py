"""Reads the records of a peer's data files: conversations, text, or both.

A conversation is encoded alone, cut to the length of a sequence, and never packed with another. Whether it is skipped
depends on itself alone. Its tokens lie in a file without a name, like the trainer's copy of text (`peers.data.gather`).
"""

import os
import tempfile
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from peers.data.chat import Cause, ChatTemplate, Tally
from peers.data.formats.remarks import Remarks
from peers.data.gather import DataFile, gather, keeping_copy
from peers.data.masks import masked
from peers.data.shards.chat_files import has_conversations, rows_of
from peers.data.shards.encoding import InWords
from peers.data.text import OpenFile
from peers.privacy.records import Both, Records, Tokens, find_records
from swarm.errors import DataError, PolicyError
from swarm.sovereignty.policy import Unit

_TOKEN = np.dtype(np.uint32)


@dataclass(frozen=True)
class _Conversations:
    copy: OpenFile
    bounds: Sequence[int]
    """The first byte of each conversation, and the end of the last."""

    def __len__(self) -> int:
        return len(self.bounds) - 1

    def tokens(self, number: int, random: int) -> Tokens:
        start, end = self.bounds[number : number + 2]
        return np.frombuffer(self.copy.read(start, end - start), _TOKEN).astype(np.int64)


@dataclass(frozen=True, kw_only=True)
class RecordReader:
    """Makes records in one run's tokens."""

    sequence_length: int
    tokenizer: Path | None = None
    words: InWords | None = None
    """The tokenizer's folder, and its tokens; None where tokens are bytes."""
    scratch: Path | None = None
    progress: Callable[[int], None] = lambda _: None
    """Called with the bytes so far."""
    tally: Tally = field(default_factory=Tally)
    remarks: Remarks = field(default_factory=Remarks)
    """Both count private records: they are for the owner's screen alone."""

    def read(self, files: Sequence[DataFile], unit: Unit) -> Records:
        """
        Raises:
            PolicyError: the unit does not fit the data.
            DataError: a file cannot be read, or all conversations are skipped.
            ModelError: conversations need a chat template, and the model has none.
        """
        chats: list[DataFile] = []
        texts: list[DataFile] = []
        for file in files:
            (chats if has_conversations(file) else texts).append(file)
        if unit == "conversation":
            if texts:
                raise _misfit(unit, texts[0], "text", "document")
            return self._conversations(chats)
        if chats and unit == "sequence":
            raise _misfit(unit, chats[0], "conversations", "document" if texts else "conversation")
        text = gather(texts, self.scratch, self.progress, self.remarks)
        of_text = find_records(text, unit, self.sequence_length, self.words)
        return Both(of_text, self._conversations(chats)) if chats else of_text

    def _conversations(self, files: Sequence[DataFile]) -> Records:
        template, bounds = ChatTemplate(self.tokenizer), array("q", [0])
        with keeping_copy(self.scratch), tempfile.TemporaryFile(dir=self.scratch) as copy:
            for row in (row for file in files for row in rows_of(file, remarks=self.remarks)):
                if isinstance(row, Cause):
                    self.tally.add(row)
                elif (tokens := template.encode(row, self.sequence_length + 1, self.tally)) is not None:
                    bounds.append(bounds[-1] + copy.write(masked(tokens.ids, tokens.is_target).tobytes()))
                    self.progress(bounds[-1])
            if not bounds[-1]:
                raise DataError("; ".join(["no conversation to train on", *self.tally.lines]))
            copy.flush()
            return _Conversations(OpenFile(os.dup(copy.fileno()), "the trainer's copy of its conversations"), bounds)


def _misfit(unit: Unit, file: DataFile, holds: str, remedy: Unit) -> PolicyError:
    return PolicyError(
        f'the unit of privacy is a {unit}, and {file.name} holds {holds}: write unit = "{remedy}" in the policy\'s '
        "[dp] table"
    )
