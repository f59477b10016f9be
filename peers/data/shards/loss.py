"""Measures how much text a tokenizer loses: to its unknown token, or by dropping or normalising characters.

Decoding all tokens would slow packing by a third. So short windows are drawn evenly, encoded, decoded and compared.
"""

from collections import Counter
from collections.abc import Sequence

import numpy as np

from peers.data.tokens import TextTokenizer

_WINDOW_BYTES = 128
_WINDOWS = 384
"""Drawn from one batch of texts. A smaller batch is compared in full."""


def lost_bytes(words: TextTokenizer, texts: Sequence[bytes]) -> float:
    """An estimate of the bytes of these texts that do not come back from their tokens."""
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
    lost = sum(_missing_bytes(window, back) for window, back in zip(windows, decoded, strict=True) if window != back)
    return lost / max(1, len("".join(windows).encode())) * int(sizes.sum())


def _missing_bytes(text: str, back: str) -> int:
    return sum(len(character.encode()) * count for character, count in (Counter(text) - Counter(back)).items())
