"""Made-up text whose words follow Zipf's law: with spaces, or like Chinese without them."""

from functools import cache
from itertools import cycle
from pathlib import Path

import msgspec
import numpy as np
from tokenizers import Tokenizer, decoders, models, trainers

_LEXICON = 300_000
_DIFFERENT_BYTES = 50 * 10**6
"""Larger texts repeat. The sample of a new tokenizer is smaller than this, so it sees no repetition."""
_WORDS_A_ROW = 400
_SYLLABLES = [first + vowel + last for first in "tsnrdlmhbgwfkp" for vowel in "eaiou" for last in ("", "n", "r", "s")]
_SIGNS = [chr(0x4E00 + 4 * number) for number in range(4000)]


def _draw_zipf(random: np.random.Generator, items: list[str], count: int) -> list[str]:
    """Draw `count` items by Zipf's law: the n-th item with a probability in proportion to 1 / n."""
    shares = np.cumsum(1 / np.arange(1, len(items) + 1))
    return np.array(items, object)[np.searchsorted(shares, random.random(count) * shares[-1])].tolist()


@cache
def _rows(has_spaces: bool, size_bytes: int) -> list[str]:
    random = np.random.default_rng(1)
    units = iter(_draw_zipf(random, _SYLLABLES if has_spaces else _SIGNS, 3 * _LEXICON))
    words = ["".join(next(units) for _ in range(1 + (rank > 100) + (rank > 10_000))) for rank in range(_LEXICON)]
    words[0] = "," if has_spaces else "\uff0c"
    rows: list[str] = []
    while size_bytes > 0:
        drawn = _draw_zipf(random, words, 1000 * _WORDS_A_ROW)
        for start in range(0, len(drawn), _WORDS_A_ROW):
            rows.append((" " if has_spaces else "").join(drawn[start : start + _WORDS_A_ROW]))
            size_bytes -= len(rows[-1].encode())
    return rows


def write_text(folder: Path, size_bytes: int, *, has_spaces: bool, is_one_row: bool) -> int:
    """Write JSON lines with about `size_bytes` of text, and return the exact number of bytes."""
    rows: list[str] = []
    text_bytes = 0
    for row in cycle(_rows(has_spaces, min(size_bytes, _DIFFERENT_BYTES))):
        rows.append(row)
        text_bytes += len(row.encode())
        if text_bytes >= size_bytes:
            break
    folder.mkdir()
    with (folder / "text.jsonl").open("wb") as file:
        file.writelines(msgspec.json.encode({"text": row}) + b"\n" for row in (["".join(rows)] if is_one_row else rows))
    return text_bytes


def write_quick_tokenizer(folder: Path, *, has_spaces: bool) -> None:
    """Writes a BPE of 5,000 tokens for one of the two texts. It has no pre-tokenizer, which saves most of the time."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.decoder = decoders.Fuse()
    between = " " if has_spaces else "\uff0c"
    words = [between + word for row in _rows(has_spaces, 1)[:200] for word in row.split(between)]
    alphabet = [] if has_spaces else _SIGNS
    trainer = trainers.BpeTrainer(
        vocab_size=5000, special_tokens=["</s>"], initial_alphabet=alphabet, show_progress=False
    )
    tokenizer.train_from_iterator(words, trainer)
    tokenizer.save(str(folder / "tokenizer.json"))
