"""Says which tokens of a shard are held out, and marks the documents among them that have a copy in the corpus.

A copy may be trained on, so a marked document is never scored. The marks are in each shard's index, because a peer may
have only a few shards of a corpus.

Shapes: S shards; D documents of one shard; K different documents that may be held out.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from peers.data.masks import ids_of
from peers.data.shards.layout import Shard

HELD_OUT_SEQUENCES = 64
"""Most held-out sequences of a shard, and most that `PackedSampler.count_held_out_tokens` returns."""
_TEXT_SHARE, _CONVERSATION_SHARE = 100, 20
"""One sequence, or one conversation, in so many is held out."""
_MAX_CONVERSATIONS = 256
_COMPARED_TOKENS = 2048
"""Plain documents are compared by their beginnings, because `--tokens` or a shard's end may have cut one."""


def count_held_out_tokens(sizes_S: NDArray[np.int64], length: int) -> NDArray[np.int64]:
    """The number of held-out tokens at each shard's end: whole sequences of `length`, and one token before them."""
    sequences_S = np.minimum(HELD_OUT_SEQUENCES, sizes_S // (_TEXT_SHARE * length))
    return np.where(sequences_S > 0, sequences_S * length + 1, 0)


def held_out_conversations(count: int) -> NDArray[np.bool_]:
    """Evenly spread, since files are often sorted by topic."""
    is_held_D, held = np.zeros(count, np.bool_), min(_MAX_CONVERSATIONS, count // _CONVERSATION_SHARE)
    is_held_D[np.arange(1, held + 1) * count // max(1, held) - 1] = True
    return is_held_D


def find_duplicated(paths: Sequence[Path], full_tokens: int) -> Iterator[NDArray[np.int64]]:
    """For each shard, the documents that some sequence length would hold out, and that occur twice in the corpus."""
    keys_K = np.unique(np.concatenate([_keys(shard, _candidates(shard)) for shard in map(Shard, paths)]))
    counts_K = np.zeros(len(keys_K), np.int64)
    for shard in map(Shard, paths if len(keys_K) else ()):
        keys_D = _keys(shard, np.arange(len(shard.ends_D)))
        places_D = np.searchsorted(keys_K, keys_D) % len(keys_K)
        np.add.at(counts_K, places_D[keys_K[places_D] == keys_D], 1)
    goes_on = False  # whether the shard may begin with the rest of a marked document
    for shard in map(Shard, paths):
        numbers = _candidates(shard)
        has_copy = (counts_K[np.searchsorted(keys_K, _keys(shard, numbers))] > 1) | (goes_on & (numbers == 0))
        goes_on = len(shard.tokens_T) >= full_tokens and bool(has_copy[-1:].any())
        yield numbers[has_copy]


def _candidates(shard: Shard) -> NDArray[np.int64]:
    if shard.has_conversations:
        return np.flatnonzero(held_out_conversations(len(shard.ends_D)))
    return np.flatnonzero(shard.ends_D >= len(shard.tokens_T) - len(shard.tokens_T) // _TEXT_SHARE)


def _keys(shard: Shard, numbers: NDArray[np.int64]) -> NDArray[np.uint64]:
    starts, ends = np.append(0, shard.ends_D)[numbers], shard.ends_D[numbers]
    if shard.has_conversations:
        compared = map(ids_of, shard.read(zip(starts, ends, strict=True)))
    else:
        compared = shard.read(zip(starts, np.minimum(ends, starts + _COMPARED_TOKENS), strict=True))
    return np.fromiter((int.from_bytes(blake3(each.tobytes()).digest(8)) for each in compared), np.uint64)
