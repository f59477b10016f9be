"""Divides a peer's data into examples, the units of differential privacy, and samples batches from them.

The guarantee hides whether one example was in the data. The policy names the unit:

    sequence       consecutive pieces of a file, cut so that every byte is in exactly one
    document       a file of plain text, or one row; each draw gives one piece with a random start
    conversation   one row with a conversation, which is also one example beside text in the other two units

Examples are cut by bytes, and a tokenizer sees one piece at a time. Cuts by tokens would let one changed word move all
later examples of its file. A conversation is encoded alone, cut to the length of a sequence, and never packed with
another, so whether it is skipped depends on itself alone. Its tokens are stored in a file without a name, like the
trainer's copy of text (`peers.data.gather`).

Sampling is truly Poisson: in every step, each example is in the batch with probability `sample_rate`, independently of
the others. Batches therefore differ in size, and one may be empty. The rate is the batch size over the number of
examples, with that number rounded down to two significant binary digits. So the rate, and with it epsilon, does not
reveal the exact count. It also stays the same when one example comes or goes, unless the rounded count changes.

Shapes: R examples, D documents, F files; a draw of one example has T tokens, at most the sequence length plus one.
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
from peers.data.gather import DataFile, copy_errors
from peers.data.masks import mask_prompts
from peers.data.shards.chat_files import has_conversations, rows_of
from peers.data.shards.encoding import TokenizerEncoding
from peers.data.shards.pieces import DocumentPart
from peers.data.text import OpenFile, Text
from peers.documents.remarks import Remarks
from peers.privacy.keystream import Keystream
from swarm.errors import DataError, PolicyError
from swarm.sovereignty.policy import Unit

Tokens = NDArray[np.int64]
"""The tokens of one draw, with the mask bits of `peers.data.masks`."""
BYTES_PER_TOKEN = 4
"""With a tokenizer, a piece has this many bytes for each token of a sequence. English text then about fills it."""
_MIN_EXAMPLE_BYTES = 2
"""One byte to predict, and one to predict it from."""
_TOKEN_DTYPE = np.dtype(np.uint32)


class Examples(Protocol):
    """A numbered collection of examples."""

    def __len__(self) -> int: ...

    def tokens(self, number: int, random: int) -> Tokens:
        """Return one draw of an example. It must depend on nothing but that example and the uniform 64-bit `random`."""
        ...


@dataclass(frozen=True)
class TextExamples:
    """The examples in a text, each given by its first byte and its length."""

    text: Text
    start_R: NDArray[np.int64]
    length_R: NDArray[np.int64]
    max_tokens: int
    encoding: TokenizerEncoding | None
    """The run's tokens, or None where tokens are bytes."""

    def __len__(self) -> int:
        return len(self.start_R)

    def tokens(self, number: int, random: int) -> Tokens:
        length = int(self.length_R[number])
        max_bytes = _piece_bytes(self.max_tokens, self.encoding)
        size = min(length, max_bytes)
        # One part of the random number places the piece in the example. The rest is left for `_encode_piece`.
        random, offset = divmod(random, length - size + 1)
        piece = self.text.read(int(self.start_R[number]) + offset, size)
        if self.encoding is None:
            return np.frombuffer(piece, np.uint8).astype(np.int64)

        # A piece that reaches the end of its example is taken to end a document. The exception is an example of exactly
        # one full sequence, which has usually been cut from the middle of a longer text.
        ends = offset + size == length and length != max_bytes
        return self._encode_piece(self.encoding, piece, random, begins=offset == 0, ends=ends)

    def _encode_piece(
        self, encoding: TokenizerEncoding, piece: bytes, random: int, *, begins: bool, ends: bool
    ) -> Tokens:
        """Tokenize a piece that may begin or end its document. If it has too many tokens, `random` picks a window."""
        if ends:
            piece = piece.removesuffix(b"\n")
        whole_characters = piece.decode("utf-8", "ignore").encode()
        ids = encoding.encode([DocumentPart(whole_characters, begins=begins, ends=ends)]).tokens_T.tolist()
        if ends:
            ids.append(encoding.boundary)

        prefix = [] if encoding.bos is None else [encoding.bos]
        window = self.max_tokens - len(prefix)
        start = random % (max(0, len(ids) - window) + 1)
        return np.array(prefix + ids[start : start + window], np.int64)


def find_examples(
    texts: Text | Sequence[Path],
    unit: Literal["sequence", "document"],
    sequence_length: int,
    encoding: TokenizerEncoding | None = None,
) -> TextExamples:
    """Return the examples in some text, without reading it into memory. Each of several files is one document.

    Raises:
        DataError: A file cannot be read.
    """
    text = texts if isinstance(texts, Text) else Text.of_files(texts)
    if unit == "document":
        end_R = text.document_ends_D
        start_R = np.concatenate(([0], end_R[:-1])) if len(end_R) else end_R
    else:
        # Sequences of bytes run across rows, as they did in earlier releases.
        ends = text.file_ends_F if encoding is None else text.document_ends_D
        start_R, end_R = _cut_into_sequences(ends, _piece_bytes(sequence_length + 1, encoding))

    length_R = end_R - start_R
    is_long_enough = length_R >= _MIN_EXAMPLE_BYTES
    return TextExamples(text, start_R[is_long_enough], length_R[is_long_enough], sequence_length + 1, encoding)


@dataclass(frozen=True)
class ChainedExamples:
    """Two collections of examples, numbered one after the other."""

    first: Examples
    second: Examples

    def __len__(self) -> int:
        return len(self.first) + len(self.second)

    def tokens(self, number: int, random: int) -> Tokens:
        if number < len(self.first):
            return self.first.tokens(number, random)
        return self.second.tokens(number - len(self.first), random)


def sample_rate(examples: int, expected_batch: int) -> float:
    """Return the probability, at most 1, that an example is in a step's batch."""
    return min(1.0, expected_batch / round_down_count(examples))


def round_down_count(count: int) -> int:
    """Return a count with only its two highest binary digits, and zeros for the rest."""
    shift = max(0, count.bit_length() - 2)
    return (count >> shift) << shift


class PoissonSampler:
    """Draws batches that contain each example independently with probability `rate`."""

    def __init__(self, examples: Examples, rate: float, stream: Keystream) -> None:
        assert 0 < rate <= 1, rate
        self._examples = examples
        self._rate = rate
        self._stream = stream

    def draw(self) -> list[Tokens]:
        """Return one step's batch: the tokens of a random number of examples, which may be 0."""
        random_R = self._stream.words(len(self._examples))
        if self._rate == 1.0:  # the threshold below would not fit into 64 bits
            chosen = list(range(len(self._examples)))
        else:
            threshold = np.uint64(int(self._rate * 2.0**64))
            chosen = np.flatnonzero(random_R < threshold).tolist()

        randoms = self._stream.words(len(chosen)).tolist()
        return [self._examples.tokens(number, random) for number, random in zip(chosen, randoms, strict=True)]


def _piece_bytes(tokens: int, encoding: TokenizerEncoding | None) -> int:
    return tokens if encoding is None else BYTES_PER_TOKEN * tokens


def _cut_into_sequences(ends_F: NDArray[np.int64], piece_bytes: int) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Cut F consecutive texts with these ends into pieces of at most `piece_bytes`. Return their starts and ends."""
    sizes_F = np.diff(ends_F, prepend=0)
    counts_F = -(-sizes_F // piece_bytes)  # rounded up
    first_piece_F = counts_F.cumsum() - counts_F

    index_in_text_R = np.arange(counts_F.sum()) - np.repeat(first_piece_F, counts_F)
    start_R = np.repeat(ends_F - sizes_F, counts_F) + index_in_text_R * piece_bytes
    end_R = np.minimum(start_R + piece_bytes, np.repeat(ends_F, counts_F))
    return start_R, end_R


@dataclass(frozen=True)
class _Conversations:
    """Encoded conversations in a file, each of which is one example."""

    copy: OpenFile
    bounds: Sequence[int]
    """The first byte of each conversation, followed by the end of the last."""

    def __len__(self) -> int:
        return len(self.bounds) - 1

    def tokens(self, number: int, random: int) -> Tokens:
        start, end = self.bounds[number : number + 2]
        return np.frombuffer(self.copy.read(start, end - start), _TOKEN_DTYPE).astype(np.int64)


@dataclass(frozen=True, kw_only=True)
class ExampleReader:
    """Reads a peer's data files as examples in one run's tokens.

    `tally` and `remarks` count private examples, so they are for the owner's screen alone.
    """

    sequence_length: int
    tokenizer: Path | None = None
    """The tokenizer's folder, or None where tokens are bytes."""
    encoding: TokenizerEncoding | None = None
    """The run's tokens, or None where tokens are bytes."""
    scratch: Path | None = None
    progress: Callable[[int], None] = lambda _: None
    """Called with the number of bytes read so far."""
    tally: ConversationTally = field(default_factory=ConversationTally)
    remarks: Remarks = field(default_factory=Remarks)

    def read(self, files: Sequence[DataFile], unit: Unit, held_out: Sequence[DataFile] = ()) -> Examples:
        """Return the examples of some files in the policy's unit.

        Raises:
            PolicyError: The unit does not fit the data.
            DataError: A file cannot be read, or all conversations are skipped.
            ModelError: Conversations need a chat template, and the model has none.
        """
        self.remarks.check = ModelCheck(self.tokenizer)
        duplicates = Duplicates(self.remarks, held_out)
        chats: list[DataFile] = []
        texts: list[DataFile] = []
        for file in files:
            if has_conversations(file):
                chats.append(file)
            else:
                texts.append(file)

        if unit == "conversation":
            if texts:
                raise _wrong_unit_error(unit, texts[0], "text", "document")
            return self._read_conversations(chats, duplicates)
        # Conversations may join text that is cut into sequences, because a peer can never leave that unit for its text.
        if chats and not texts and unit == "sequence":
            raise _wrong_unit_error(unit, chats[0], "conversations", "conversation")

        text = duplicates.gather(texts, self.scratch, self.progress)
        text_examples = find_examples(text, unit, self.sequence_length, self.encoding)
        if not chats:
            return text_examples
        return ChainedExamples(text_examples, self._read_conversations(chats, duplicates))

    def _read_conversations(self, files: Sequence[DataFile], duplicates: Duplicates) -> Examples:
        """Encode the files' conversations into a file without a name, and return them as examples."""
        template = ChatTemplate(self.tokenizer)
        bounds = array("q", [0])
        with copy_errors(self.scratch), tempfile.TemporaryFile(dir=self.scratch) as copy:
            for file in files:
                for row in duplicates.rows(file, rows_of(file, remarks=self.remarks)):
                    if isinstance(row, Cause):  # the reason why this row is skipped
                        self.tally.add(row, file=file.name)
                        continue
                    tokens = template.encode(row, self.sequence_length + 1, self.tally)
                    if tokens is not None:
                        written_bytes = copy.write(mask_prompts(tokens.ids, tokens.is_target).tobytes())
                        bounds.append(bounds[-1] + written_bytes)
                        self.progress(bounds[-1])

            if not bounds[-1]:
                causes = [*self.tally.lines, *self.remarks.anonymous_lines]
                raise DataError("; ".join(["no conversation to train on", *causes]))
            copy.flush()
            return _Conversations(OpenFile(os.dup(copy.fileno()), "the trainer's copy of its conversations"), bounds)


def _wrong_unit_error(unit: Unit, file: DataFile, content: str, right_unit: Unit) -> PolicyError:
    return PolicyError(
        f'the unit of privacy is a {unit}, and {file.name} holds {content}: write unit = "{right_unit}" in the '
        "policy's [dp] table"
    )
