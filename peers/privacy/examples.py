"""The records of a text, and true Poisson sampling over records.

The guarantee hides whether a record was in the data. The policy names the unit:

    sequence       consecutive pieces of a file, cut so that every byte is in exactly one
    document       a file of plain text, or one row; each draw gives one piece with a random start
    conversation   one row with a conversation

Records are cut by bytes, and a tokenizer sees one piece at a time. Cuts by tokens would let one changed word move all
later records of its file. A conversation is encoded alone, cut to the length of a sequence, and never packed with
another. Whether it is skipped depends on itself alone. Its tokens lie in a file without a name, like the trainer's copy
of text (`peers.data.gather`).

In every step each record is in the batch with probability `sample_rate`, independently of the others. So batches differ
in size, and one may be empty. The rate is the charter's batch over the number of records, rounded down to two
significant binary digits. So the rate, and with it epsilon, does not reveal the exact count. It also stays the same
when one record comes or goes, unless the count crosses a step of the rounding.

Shapes: R records; a draw of one has T tokens, at most L+1.
"""

import os
import tempfile
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, Protocol

import numpy as np
from numpy.typing import NDArray

from peers.data.chat import Cause, ChatTemplate, ConversationTally, ModelCheck
from peers.data.duplicates import Duplicates
from peers.data.formats.remarks import Remarks
from peers.data.gather import DataFile, copy_errors, gather
from peers.data.masks import mask_prompts
from peers.data.shards.chat_files import has_conversations, rows_of
from peers.data.shards.encoding import TokenizerEncoding
from peers.data.shards.pieces import DocumentPart
from peers.data.text import OpenFile, Text
from peers.privacy.keystream import Keystream
from swarm.errors import DataError, PolicyError
from swarm.sovereignty.policy import Unit

Tokens = NDArray[np.int64]
"""With the bits of `peers.data.masks`."""
BYTES_PER_TOKEN = 4
"""With a tokenizer, a piece has so many bytes for each token of a sequence. English text then about fills it."""
_SHORTEST_BYTES = 2
"""One byte to predict, and one to predict it from."""
_TOKEN = np.dtype(np.uint32)


class Examples(Protocol):
    def __len__(self) -> int: ...

    def tokens(self, number: int, random: int) -> Tokens:
        """One draw of a record. It depends on that record and on the uniform 64-bit number, and on nothing else."""
        ...


@dataclass(frozen=True)
class TextExamples:
    """Where each record lies in a text: first byte and length, int64 [R] each."""

    text: Text
    start_R: NDArray[np.int64]
    length_R: NDArray[np.int64]
    most_tokens: int
    words: TokenizerEncoding | None
    """None where tokens are bytes."""

    def __len__(self) -> int:
        return len(self.start_R)

    def tokens(self, number: int, random: int) -> Tokens:
        length, most_bytes = int(self.length_R[number]), _piece_bytes(self.most_tokens, self.words)
        size = min(length, most_bytes)
        random, skipped = divmod(random, length - size + 1)
        piece = self.text.read(int(self.start_R[number]) + skipped, size)
        if self.words is None:
            return np.frombuffer(piece, np.uint8).astype(np.int64)
        ends = skipped + size == length != most_bytes  # a full sequence is seldom the last of its document
        whole = (piece.removesuffix(b"\n") if ends else piece).decode("utf-8", "ignore").encode()
        ids = self.words.encode([DocumentPart(whole, begins=not skipped, ends=ends)]).tokens_T.tolist()
        ids += [self.words.boundary] if ends else []
        first = [] if self.words.bos is None else [self.words.bos]
        room = self.most_tokens - len(first)
        start = random % (max(0, len(ids) - room) + 1)
        return np.array(first + ids[start : start + room], np.int64)


def find_examples(
    texts: Text | Sequence[Path],
    unit: Literal["sequence", "document"],
    sequence_length: int,
    words: TokenizerEncoding | None = None,
) -> TextExamples:
    """The records in texts. The texts are not read into memory. Each of several files is one document.

    Raises:
        DataError: a file cannot be read.
    """
    text = texts if isinstance(texts, Text) else Text.of_files(texts)
    if unit == "document":
        end_R = text.document_ends_D
        start_R = np.concatenate(([0], end_R[:-1])) if len(end_R) else end_R
    else:
        # Sequences of bytes run across rows, as in the releases.
        ends = text.file_ends_F if words is None else text.document_ends_D
        start_R, end_R = _sequences(ends, _piece_bytes(sequence_length + 1, words))
    is_long_enough = end_R - start_R >= _SHORTEST_BYTES
    start_R, end_R = start_R[is_long_enough], end_R[is_long_enough]
    return TextExamples(text, start_R, end_R - start_R, sequence_length + 1, words)


@dataclass(frozen=True)
class ChainedExamples:
    """Two kinds of records as one."""

    first: Examples
    second: Examples

    def __len__(self) -> int:
        return len(self.first) + len(self.second)

    def tokens(self, number: int, random: int) -> Tokens:
        if number < len(self.first):
            return self.first.tokens(number, random)
        return self.second.tokens(number - len(self.first), random)


def sample_rate(records: int, expected_batch: int) -> float:
    """The probability that a record is in a step's batch; at most 1."""
    return min(1.0, expected_batch / round_down_count(records))


def round_down_count(count: int) -> int:
    """The count with its two highest binary digits, and zeros for the rest."""
    shift = max(0, count.bit_length() - 2)
    return count >> shift << shift


class PoissonSampler:
    """Draws batches from records."""

    def __init__(self, records: Examples, rate: float, stream: Keystream) -> None:
        assert 0 < rate <= 1, rate
        self._records = records
        self._rate = rate
        self._stream = stream

    def draw(self) -> list[Tokens]:
        """One step's batch: the tokens of a random number of records, which may be 0."""
        words_R = self._stream.words(len(self._records))  # one draw for each record
        if self._rate == 1.0:
            chosen = list(range(len(self._records)))
        else:
            chosen = np.flatnonzero(words_R < np.uint64(int(self._rate * 2.0**64))).tolist()
        return list(map(self._records.tokens, chosen, self._stream.words(len(chosen)).tolist()))


def _piece_bytes(tokens: int, words: TokenizerEncoding | None) -> int:
    return tokens if words is None else BYTES_PER_TOKEN * tokens


def _sequences(ends_F: NDArray[np.int64], row_bytes: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Start and end of each piece, if F texts with these ends are cut."""
    sizes_F = np.diff(ends_F, prepend=0)
    counts_F = -(-sizes_F // row_bytes)
    place_R = np.arange(counts_F.sum()) - np.repeat(counts_F.cumsum() - counts_F, counts_F)
    start_R = np.repeat(ends_F - sizes_F, counts_F) + place_R * row_bytes
    return start_R, np.minimum(start_R + row_bytes, np.repeat(ends_F, counts_F))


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
class ExampleReader:
    """Makes records in one run's tokens."""

    sequence_length: int
    tokenizer: Path | None = None
    words: TokenizerEncoding | None = None
    """The tokenizer's folder, and its tokens; None where tokens are bytes."""
    scratch: Path | None = None
    progress: Callable[[int], None] = lambda _: None
    """Called with the bytes so far."""
    tally: ConversationTally = field(default_factory=ConversationTally)
    remarks: Remarks = field(default_factory=Remarks)
    """Both count private records: they are for the owner's screen alone."""

    def read(self, files: Sequence[DataFile], unit: Unit, held_out: Sequence[DataFile] = ()) -> Examples:
        """
        Raises:
            PolicyError: the unit does not fit the data.
            DataError: a file cannot be read, or all conversations are skipped.
            ModelError: conversations need a chat template, and the model has none.
        """
        self.remarks.check = ModelCheck(self.tokenizer)
        duplicates = Duplicates(self.remarks, held_out)
        chats: list[DataFile] = []
        texts: list[DataFile] = []
        for file in files:
            (chats if has_conversations(file) else texts).append(file)
        if unit == "conversation":
            if texts:
                raise _misfit(unit, texts[0], "text", "document")
            return self._conversations(chats, duplicates)
        if chats and unit == "sequence":
            raise _misfit(unit, chats[0], "conversations", "document" if texts else "conversation")
        text = gather(texts, self.scratch, self.progress, duplicates.parts)
        of_text = find_examples(text, unit, self.sequence_length, self.words)
        return ChainedExamples(of_text, self._conversations(chats, duplicates)) if chats else of_text

    def _conversations(self, files: Sequence[DataFile], duplicates: Duplicates) -> Examples:
        template, bounds = ChatTemplate(self.tokenizer), array("q", [0])
        with copy_errors(self.scratch), tempfile.TemporaryFile(dir=self.scratch) as copy:
            rows = ((file, row) for file in files for row in duplicates.rows(file, rows_of(file, remarks=self.remarks)))
            for file, row in rows:
                if isinstance(row, Cause):
                    self.tally.add(row, file=file.name)
                elif (tokens := template.encode(row, self.sequence_length + 1, self.tally)) is not None:
                    bounds.append(bounds[-1] + copy.write(mask_prompts(tokens.ids, tokens.is_target).tobytes()))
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
