"""Turns text into tokens: with a tokenizer, or byte by byte."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from peers.data.shards.layout import TokenType, token_type
from peers.data.tokens import Words

BYTE_VALUES = 256
LINE_END = 10


class Encoding(Protocol):
    """The kind of tokens that a corpus is packed in."""

    @property
    def size(self) -> int:
        """Number of different tokens."""
        ...

    @property
    def boundary(self) -> int:
        """The token after every document."""
        ...

    @property
    def bos(self) -> int | None:
        """The token before every document, if any."""
        ...

    @property
    def kind(self) -> TokenType: ...

    def encode(self, texts: Sequence[str]) -> Iterator[NDArray[np.int64]]:
        """The tokens of each text, without special tokens around them."""
        ...


@dataclass(frozen=True)
class InWords:
    """A tokenizer's tokens, encoded on all cores."""

    words: Words
    boundary: int
    bos: int | None = None

    @property
    def size(self) -> int:
        return self.words.size

    @property
    def kind(self) -> TokenType:
        return token_type(self.size)

    def encode(self, texts: Iterable[str]) -> Iterator[NDArray[np.int64]]:
        for found in self.words.tokenizer.encode_batch_fast(list(texts), add_special_tokens=False):
            yield np.array(found.ids, np.int64)


@dataclass(frozen=True)
class InBytes:
    """UTF-8 bytes, for runs without a tokenizer. Documents end with a line end."""

    size: int = BYTE_VALUES
    boundary: int = LINE_END
    bos: None = None
    kind: TokenType = "uint8"

    def encode(self, texts: Iterable[str]) -> Iterator[NDArray[np.int64]]:
        for text in texts:
            yield np.frombuffer(text.encode(), np.uint8).astype(np.int64)
