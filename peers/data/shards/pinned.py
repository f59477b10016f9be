"""Defines the file that pins a peer's held-out samples, so that they outlast the packed copy they were chosen from.

`held_out.py` chooses text by its position, which moves when documents are added. So a peer stores its first choice in
its packed copy, as *passages*: conversations, documents or parts of documents. When it packs its text again, it looks
for them in the new shards (`pinning.py`), and stores the spans that training must skip. The shards stay as they are.

Shapes: H sequences of L tokens each, plus the one to predict; T tokens of a passage.
"""

from collections.abc import Sequence
from itertools import groupby
from pathlib import Path

import msgspec
import numpy as np
from numpy.typing import NDArray

from peers.data.masks import sequence_of
from swarm.errors import DataError, StateError
from swarm.storage.disk import read_file, replace_file
from swarm.versioning import serialization

PINS_NAME = ".held-out"
"""The file is hidden, because a packed folder is also a data folder, and this is none of its data files."""
_TOKEN_TYPE = "<u4"

Span = tuple[int, int]
"""The offsets at which some tokens begin and end."""


class Passage(msgspec.Struct, frozen=True, kw_only=True):
    """The tokens that one held-out sequence has from one document or conversation."""

    scored: bytes
    """The tokens as a shard holds them."""
    content: bytes
    """The ids by which the passage is recognised. Plain text has no special tokens here, but may have some context."""
    chat_sequence: int | None = None
    """The number of a conversation's sequence, or None for plain text."""

    @property
    def is_conversation(self) -> bool:
        return self.chat_sequence is not None


class PinnedSample(msgspec.Struct, frozen=True, kw_only=True):
    """The held-out sample of one data set."""

    dataset: str
    shards: tuple[str, ...]
    """The names of the data set's shards."""
    passages: tuple[Passage, ...]
    is_inherited: bool = False
    """Whether it comes from an earlier copy, in which case these shards hold out nothing by position."""
    may_be_trained_on: bool = False
    """Whether it was chosen after the peer had already trained on this data set."""


class Pins(msgspec.Struct, frozen=True, kw_only=True):
    """The content of the file."""

    encoding: str
    """Identifies the tokenizer and the BOS token."""
    length: int
    """L."""
    samples: tuple[PinnedSample, ...] = ()
    skipped: dict[str, tuple[Span, ...]] = msgspec.field(default_factory=dict[str, tuple[Span, ...]])
    """Where inherited passages are, by the shard's name. The spans are sorted, and may overlap."""
    datasets: tuple[str, ...] = ()
    """The names of all data sets that this copy or an earlier one has had, also of those without a sample."""

    def replaces_split(self, shard: Path) -> bool:
        """Return whether an inherited sample takes the place of what this shard would hold out by position."""
        return any(sample.is_inherited and shard.name in sample.shards for sample in self.samples)


NO_PINS = Pins(encoding="", length=0)


def encode_tokens(tokens_T: NDArray[np.integer]) -> bytes:
    """Return tokens as a `Passage` holds them."""
    return tokens_T.astype(_TOKEN_TYPE).tobytes()


def decode_tokens(data: bytes) -> NDArray[np.uint32]:
    """Return the tokens in a field of a `Passage`."""
    return np.frombuffer(data, _TOKEN_TYPE)


def text_sequences(passages: Sequence[Passage], length: int) -> list[NDArray[np.int64]]:
    """Return the sequences that the passages of plain text fill. If some were removed, later ones close the gaps."""
    tokens = decode_tokens(b"".join(passage.scored for passage in passages if not passage.is_conversation))
    count = len(tokens) // (length + 1)
    return list(tokens[: count * (length + 1)].astype(np.int64).reshape(count, length + 1))


def chat_sequences(passages: Sequence[Passage], length: int) -> list[NDArray[np.int64]]:
    """Return the sequences of the conversations among one sample's passages."""
    conversations = [passage for passage in passages if passage.is_conversation]
    groups = groupby(conversations, lambda passage: passage.chat_sequence)
    return [sequence_of((decode_tokens(passage.scored) for passage in group), length) for _, group in groups]


def read_pins(folder: Path) -> Pins:
    """Return a folder's pins, or `NO_PINS` if it has none. Raises DataError."""
    path = folder / PINS_NAME
    try:
        data = read_file(path)
        return NO_PINS if data is None else msgspec.json.decode(data, type=Pins)
    except StateError, msgspec.DecodeError, UnicodeDecodeError:
        raise DataError(f"{path} cannot be read: start the peer again, which then packs its text anew") from None


def write_pins(folder: Path, pins: Pins) -> None:
    """Replace a folder's pins atomically. Raises StateError."""
    replace_file(folder / PINS_NAME, [serialization.to_json(pins)], mode=0o600)
