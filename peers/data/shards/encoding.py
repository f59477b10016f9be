"""Turns pieces of text into tokens: with a tokenizer, or byte by byte.

Shapes: T tokens of P pieces.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from peers.data.shards.layout import TokenType, token_type
from peers.data.shards.pieces import DocumentPart
from peers.data.tokens import TextTokenizer, concatenate_tokens

_WINDOW_BYTES = 128
_WINDOWS = 384
"""Drawn from one batch of texts. A smaller batch is compared in full."""
BYTE_VALUES = 256
LINE_END = 10


def estimate_lost_bytes(words: TextTokenizer, texts: Sequence[bytes]) -> float:
    """An estimate of the bytes of these texts that do not come back from their tokens.

    Decoding all tokens would slow packing by a third. So short windows are drawn evenly, encoded, decoded and compared.
    """
    sizes = np.fromiter(map(len, texts), np.int64, len(texts))
    counts = -(-sizes // _WINDOW_BYTES)
    ends = np.cumsum(counts)
    drawn = np.random.default_rng(0).choice(int(ends[-1]), min(_WINDOWS, int(ends[-1])), replace=False)
    owners = np.searchsorted(ends, drawn, side="right")
    starts = (drawn - (ends - counts)[owners]) * _WINDOW_BYTES
    # Many tokenizers add or take a space at a text's ends, which is no loss inside a document.
    windows = [
        texts[owner][start : start + _WINDOW_BYTES].decode("utf-8", "ignore").strip()
        for owner, start in zip(owners.tolist(), starts.tolist(), strict=True)
    ]
    known = [[token for token in found if token != words.unknown] for found in words.encode_all(windows)]
    decoded = words.tokenizer.decode_batch(known, skip_special_tokens=False)
    missing = (Counter(window) - Counter(back) for window, back in zip(windows, decoded, strict=True) if window != back)
    lost = sum(len(character.encode()) * count for each in missing for character, count in each.items())
    return lost / max(1, len("".join(windows).encode())) * int(sizes.sum())


@dataclass(frozen=True)
class Encoded:
    """The tokens of some pieces, without special tokens around them."""

    tokens_T: NDArray[np.int32]
    lengths_P: NDArray[np.int64]
    unknown_tokens: int = 0
    lost_bytes: float = 0.0


@dataclass(frozen=True)
class TokenizerEncoding:
    """A tokenizer's tokens, encoded on all cores. Several threads may encode at once."""

    words: TextTokenizer
    boundary: int
    """The token after every document."""
    bos: int | None = None
    """The token before every document, if any."""

    @property
    def size(self) -> int:
        return self.words.size

    @property
    def kind(self) -> TokenType:
        return token_type(self.size)

    @property
    def separator(self) -> str:
        """The string that ends a document in a plain text file; empty for none."""
        added = self.words.tokenizer.get_added_tokens_decoder().get(self.boundary)
        return added.content if added is not None and added.content.strip() else ""

    @cached_property
    def _words(self) -> TextTokenizer:
        return self.words.reserving(self.boundary, self.bos)

    def encode(self, pieces: Sequence[DocumentPart]) -> Encoded:
        words = self._words
        found = words.encode_all([piece.text.decode() for piece in pieces], [not piece.begins for piece in pieces])
        lengths_P = np.fromiter(map(len, found), np.int64, len(found))
        tokens_T = concatenate_tokens(found)
        unknown = 0 if words.unknown is None else int(np.count_nonzero(tokens_T == words.unknown))
        return Encoded(tokens_T, lengths_P, unknown, estimate_lost_bytes(words, [piece.text for piece in pieces]))


@dataclass(frozen=True)
class ByteEncoding:
    """UTF-8 bytes, for runs without a tokenizer. Documents end with a line end."""

    size: int = BYTE_VALUES
    boundary: int = LINE_END
    bos: None = None
    separator: str = ""
    kind: TokenType = "uint8"

    def encode(self, pieces: Sequence[DocumentPart]) -> Encoded:
        texts = [piece.text for piece in pieces]
        tokens_T = np.frombuffer(b"".join(texts), np.uint8).astype(np.int32)
        return Encoded(tokens_T, np.fromiter(map(len, texts), np.int64, len(texts)))


Encoding = TokenizerEncoding | ByteEncoding
"""The kind of tokens that a corpus is packed in."""
