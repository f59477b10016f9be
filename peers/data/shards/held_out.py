"""Decides which part of a shard is held out from training, and finds the held-out documents that have a duplicate.

A *shard* is a file of tokens with an index of its documents. Held-out text is used only to measure the loss, which is
called *scoring* it. If a held-out document has a duplicate, the model may have trained on that, so the document is
marked and never scored. The marks are stored in each shard's index, because a peer may have only a few shards.

Shapes: S shards; D documents of one shard; K different documents that may be held out.
"""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from peers.data.masks import ids_of
from peers.data.shards.layout import Shard

HELD_OUT_SEQUENCES = 64
"""The maximum number of held-out sequences in a shard, and also the most that `PackedSampler.held_out` returns."""
_TEXT_RATIO = 100
"""One sequence of plain text in this many is held out."""
_CONVERSATION_RATIO = 20
"""One conversation in this many is held out."""
_MAX_CONVERSATIONS = 256
_COMPARED_TOKENS = 2048
"""Plain documents are compared by their beginnings, because `--tokens` or a shard's end may have cut one."""


def count_held_out_tokens(sizes_S: NDArray[np.int64], length: int) -> NDArray[np.int64]:
    """Return the number of held-out tokens at each shard's end: whole sequences of `length`, and one token before."""
    sequences_S = np.minimum(HELD_OUT_SEQUENCES, sizes_S // (_TEXT_RATIO * length))
    return np.where(sequences_S > 0, sequences_S * length + 1, 0)


def what_is_held_out(length: int) -> str:
    """Tell a user how much text it takes for some to be held out, in a run with sequences of `length` tokens."""
    return (
        f"that takes a data set of {_TEXT_RATIO * length:,} tokens or {_CONVERSATION_RATIO} conversations, "
        "without duplicates"
    )


def held_out_conversations(count: int) -> NDArray[np.bool_]:
    """Return whether each of a shard's conversations is held out. They are evenly spread, as files are often sorted."""
    held_count = min(_MAX_CONVERSATIONS, count // _CONVERSATION_RATIO)
    # Cut the conversations into `held_count` equal groups, and take the last of each: 19 and 39 if there are 40.
    indices = np.arange(1, held_count + 1) * count // max(1, held_count) - 1
    is_held_D = np.zeros(count, np.bool_)
    is_held_D[indices] = True
    return is_held_D


def find_duplicated(
    paths: Sequence[Path], full_tokens: int, on_searched: Callable[[float], None] = lambda _: None
) -> Iterator[NDArray[np.int64]]:
    """Yield, for each shard, the indices of the documents that may be held out and occur more than once in the corpus.

    Args:
        paths: all shards of the corpus, in order.
        full_tokens: the size of a full shard, whose last document may continue in the next shard.
        on_searched: called with the fraction of the shards that have been searched.
    """
    # Hash the documents that may be held out.
    hashes_K = np.unique(np.concatenate([_hash_documents(shard, _candidates(shard)) for shard in map(Shard, paths)]))

    # Count how often each of them occurs in the whole corpus.
    counts_K = np.zeros(len(hashes_K), np.int64)
    if len(hashes_K):
        for searched, shard in enumerate(map(Shard, paths)):
            on_searched(searched / len(paths))
            hashes_D = _hash_documents(shard, np.arange(len(shard.ends_D)))
            # Look each hash up in the sorted candidates. The modulo keeps a hash beyond the last one within the array.
            slots_D = np.searchsorted(hashes_K, hashes_D) % len(hashes_K)
            is_candidate_D = hashes_K[slots_D] == hashes_D
            np.add.at(counts_K, slots_D[is_candidate_D], 1)

    continues_duplicate = False  # whether this shard may begin with the rest of a duplicated document
    for shard in map(Shard, paths):
        candidates = _candidates(shard)
        slots = np.searchsorted(hashes_K, _hash_documents(shard, candidates))
        has_duplicate = counts_K[slots] > 1
        if continues_duplicate:
            has_duplicate |= candidates == 0
        continues_duplicate = len(shard.tokens_T) >= full_tokens and bool(has_duplicate[-1:].any())
        yield candidates[has_duplicate]


def _candidates(shard: Shard) -> NDArray[np.int64]:
    """Return the indices of the documents that some sequence length would hold out, at least in part."""
    if shard.has_conversations:
        return np.flatnonzero(held_out_conversations(len(shard.ends_D)))
    tokens = len(shard.tokens_T)
    return np.flatnonzero(shard.ends_D >= tokens - tokens // _TEXT_RATIO)


def _hash_documents(shard: Shard, indices: NDArray[np.int64]) -> NDArray[np.uint64]:
    starts = np.append(0, shard.ends_D)[indices]
    ends = shard.ends_D[indices]
    if shard.has_conversations:
        documents = map(ids_of, shard.read(zip(starts, ends, strict=True)))
    else:
        documents = shard.read(zip(starts, np.minimum(ends, starts + _COMPARED_TOKENS), strict=True))
    return np.fromiter((int.from_bytes(blake3(tokens.tobytes()).digest(8)) for tokens in documents), np.uint64)
