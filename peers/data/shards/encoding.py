"""Turns pieces of text into tokens, either with a tokenizer or byte by byte.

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
_MAX_WINDOWS = 384
"""The number of windows that are sampled from one batch of texts. A smaller batch is compared in full."""
BYTE_VALUES = 256
LINE_END = 10


def estimate_lost_bytes(tokenizer: TextTokenizer, texts: Sequence[bytes]) -> float:
    """Estimate how many bytes of these texts would be missing after encoding and decoding them.

    Decoding all tokens would slow packing by a third, so only a random sample of short windows makes the round trip.
    """
    sizes = np.fromiter(map(len, texts), np.int64, len(texts))
    windows = _sample_windows(texts, sizes)
    known_ids: list[list[int]] = []
    for ids in tokenizer.encode_all(windows):
        known_ids.append([token for token in ids if token != tokenizer.unknown])
    decoded_windows = tokenizer.tokenizer.decode_batch(known_ids, skip_special_tokens=False)

    lost_in_sample = 0
    for window, decoded in zip(windows, decoded_windows, strict=True):
        if window != decoded:
            missing = Counter(window) - Counter(decoded)
            lost_in_sample += sum(len(character.encode()) * count for character, count in missing.items())
    sample_bytes = len("".join(windows).encode())
    return lost_in_sample / max(1, sample_bytes) * int(sizes.sum())


def _sample_windows(texts: Sequence[bytes], sizes: NDArray[np.int64]) -> list[str]:
    """Cut the texts into short windows, and return a sample of them that is the same on every call."""
    window_counts = (sizes + _WINDOW_BYTES - 1) // _WINDOW_BYTES
    window_ends = np.cumsum(window_counts)
    first_windows = window_ends - window_counts
    total = int(window_ends[-1])
    sampled = np.random.default_rng(0).choice(total, min(_MAX_WINDOWS, total), replace=False)
    text_indices = np.searchsorted(window_ends, sampled, side="right")
    starts = (sampled - first_windows[text_indices]) * _WINDOW_BYTES
    # Many tokenizers add or drop a space at the ends of a text, which is no loss inside a document.
    return [
        texts[index][start : start + _WINDOW_BYTES].decode("utf-8", "ignore").strip()
        for index, start in zip(text_indices.tolist(), starts.tolist(), strict=True)
    ]


@dataclass(frozen=True)
class Encoded:
    """The tokens of some pieces, without special tokens around them."""

    tokens_T: NDArray[np.int32]
    lengths_P: NDArray[np.int64]
    unknown_tokens: int = 0
    lost_bytes: float = 0.0


@dataclass(frozen=True)
class TokenizerEncoding:
    """An encoding that runs a tokenizer on all cores. Several threads may use it at once."""

    tokenizer: TextTokenizer
    boundary: int
    """The token after every document."""
    bos: int | None = None
    """The token before every document, if any."""

    @property
    def size(self) -> int:
        """The size of the vocabulary."""
        return self.tokenizer.size

    @property
    def dtype(self) -> TokenType:
        """The type in which shards store the tokens."""
        return token_type(self.size)

    @property
    def separator(self) -> str:
        """The string that ends a document in a plain text file, or "" if the boundary token has no such string."""
        added = self.tokenizer.tokenizer.get_added_tokens_decoder().get(self.boundary)
        if added is None or not added.content.strip():
            return ""
        return added.content

    @cached_property
    def _text_tokenizer(self) -> TextTokenizer:
        """The tokenizer in which no text can become a token that begins or ends a document."""
        return self.tokenizer.reserving(self.boundary, self.bos)

    def encode(self, pieces: Sequence[DocumentPart]) -> Encoded:
        """Return the tokens of the pieces, with a measure of what the tokenizer has lost."""
        tokenizer = self._text_tokenizer
        is_continuation = [not piece.begins for piece in pieces]
        piece_ids = tokenizer.encode_all([piece.text.decode() for piece in pieces], is_continuation)
        lengths_P = np.fromiter(map(len, piece_ids), np.int64, len(piece_ids))
        tokens_T = concatenate_tokens(piece_ids)
        unknown_tokens = 0 if tokenizer.unknown is None else int(np.count_nonzero(tokens_T == tokenizer.unknown))
        lost = estimate_lost_bytes(tokenizer, [piece.text for piece in pieces])
        return Encoded(tokens_T, lengths_P, unknown_tokens, lost)

    def decode(self, tokens_T: NDArray[np.integer]) -> str:
        """Return the text of some tokens, including special ones."""
        return self.tokenizer.tokenizer.decode(tokens_T.tolist(), skip_special_tokens=False)


@dataclass(frozen=True)
class ByteEncoding:
    """An encoding whose tokens are UTF-8 bytes, for runs without a tokenizer. Documents end with a line end."""

    size: int = BYTE_VALUES
    boundary: int = LINE_END
    bos: None = None
    separator: str = ""
    dtype: TokenType = "uint8"

    def encode(self, pieces: Sequence[DocumentPart]) -> Encoded:
        """Return the bytes of the pieces as tokens."""
        texts = [piece.text for piece in pieces]
        tokens_T = np.frombuffer(b"".join(texts), np.uint8).astype(np.int32)
        return Encoded(tokens_T, np.fromiter(map(len, texts), np.int64, len(texts)))

    def decode(self, tokens_T: NDArray[np.integer]) -> str:
        """Return the text of some tokens."""
        return tokens_T.astype(np.uint8).tobytes().decode(errors="replace")


Encoding = TokenizerEncoding | ByteEncoding
"""The way in which a corpus's text becomes tokens."""
