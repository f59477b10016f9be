"""Finds held-out passages (`pinned.py`) in newly packed shards, in time that is proportional to the shards' size.

A passage that is a whole document is looked up by its content. To find passages inside documents too, each has an
*anchor*: a short run of its tokens. As in Rabin-Karp, one pass hashes every run in the shards, and a passage is
compared only where its anchor's hash appears.

Shapes: T tokens; D documents; A anchors.
"""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from peers.data.masks import ids_of
from peers.data.shards.encoding import Encoding
from peers.data.shards.layout import Shard
from peers.data.shards.pieces import OnProgress
from peers.data.shards.pinned import Span, decode_tokens, encode_tokens

_ANCHOR_WIDTHS = (1, 2, 4, 8, 16, 32, 64)
_EDGE_TOKENS = 4
"""Text that is added next to a passage can change this many tokens at its edge, as when "." becomes ".\\n"."""
_MIN_INNER_TOKENS = 32
"""A shorter passage could occur inside another document by chance, so it counts only at a document's beginning."""
_MAX_INNER_MATCHES = 16
"""A passage that is inside documents more often is boilerplate. Skipping it everywhere might leave no text at all."""
_MAX_COMPARISONS = 256
"""The limit for each passage and shard, which bounds the time that repetitive text takes."""
_BLOCK_TOKENS = 2**16
_FILTER_BITS = 20
_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)


class _Anchor(NamedTuple):
    content: bytes
    """The passage, as in `Passage.content`."""
    offset: int
    """The number of the passage's tokens before the anchor."""


class JoinedShards:
    """One data set's shards of either plain text or conversations, joined because a document may span two of them."""

    def __init__(self, paths: Sequence[Path], sizes: Sequence[int]) -> None:
        self.paths = paths
        self.starts = [0, *accumulate(sizes)]
        """The offset of each shard, and finally the number of all tokens."""
        self._open: dict[int, Shard] = {}

    def shard(self, index: int) -> Shard:
        """Return a shard. Only its neighbours stay open, since there may be more than a process may open."""
        if index not in self._open:
            self._open = {other: shard for other, shard in self._open.items() if abs(other - index) <= 2}
            self._open[index] = Shard(self.paths[index])
        return self._open[index]

    def split(self, start: int, end: int) -> Iterator[tuple[int, Span]]:
        """Yield the index of each shard that a span touches, and the span within that shard."""
        start = max(start, 0)
        while start < min(end, self.starts[-1]):
            index = bisect_right(self.starts, start) - 1
            stop = min(end, self.starts[index + 1])
            yield index, (start - self.starts[index], stop - self.starts[index])
            start = stop

    def read(self, start: int, end: int) -> NDArray[np.uint32]:
        """Return the ids in a span, which may reach beyond either end."""
        parts = [self.shard(index).tokens_T[slice(*span)].astype(np.uint32) for index, span in self.split(start, end)]
        return ids_of(np.concatenate([np.empty(0, np.uint32), *parts]))


class PassageSearch:
    """A search for some passages, which are all plain text or all conversations."""

    def __init__(self, contents: Sequence[bytes], encoding: Encoding) -> None:
        self._contents = set(contents)
        self._lengths = [len(decode_tokens(content)) for content in contents]
        self._encoding = encoding
        self._anchors = _choose_anchors(sorted(self._contents))
        self._widths = {width for width, _ in self._anchors}
        hashes_A = np.array([value for _, value in self._anchors], np.uint64)
        # A table of the hashes' first bits rules out nearly all runs with a single lookup.
        self._filter = np.zeros(2**_FILTER_BITS, np.bool_)
        self._filter[_filter_slots(hashes_A)] = True

    def find(self, shards: JoinedShards, progress: OnProgress) -> Iterator[tuple[bytes, Span]]:
        """Yield each passage's content with each span that has it. Spans may overlap. Raises DataError."""
        if not self._contents:
            return
        for index in range(len(shards.paths)):
            progress(0)  # no more text is read, but the owner sees that work goes on
            yield from self._find_documents(shards, index)
            yield from self._find_parts(shards, index)

    def _find_documents(self, shards: JoinedShards, index: int) -> Iterator[tuple[bytes, Span]]:
        """Yield the documents of a shard that equal a passage, however many there are."""
        shard = shards.shard(index)
        starts_D = np.append(0, shard.ends_D[:-1])
        before, after = self._count_special_tokens(shard)
        is_candidate_D = np.isin(shard.ends_D - starts_D - before - after, self._lengths)
        spans: list[Span] = np.stack([starts_D, shard.ends_D], 1)[is_candidate_D].tolist()
        for (start, end), tokens_T in zip(spans, shard.read(spans), strict=True):
            content_T = tokens_T[before : len(tokens_T) - after].astype(np.uint32)
            content = encode_tokens(ids_of(content_T))
            if content in self._contents:
                yield content, (shards.starts[index] + start, shards.starts[index] + end)

    def _find_parts(self, shards: JoinedShards, index: int) -> Iterator[tuple[bytes, Span]]:
        """Yield the passages whose anchors begin in a shard, including those that are only a part of a document."""
        shard = shards.shard(index)
        before, _ = self._count_special_tokens(shard)
        beginnings_D = shards.starts[index] + np.append(0, shard.ends_D[:-1]) + before
        comparisons = Counter[bytes]()
        matches = Counter[bytes]()

        for anchor, positions in self._find_anchors(shards, index):
            content = anchor.content
            if comparisons[content] == _MAX_COMPARISONS:
                continue
            passage_T = decode_tokens(content)
            starts = positions - anchor.offset
            if shard.has_conversations or len(passage_T) < _MIN_INNER_TOKENS:
                nearest = np.searchsorted(beginnings_D, starts) % len(beginnings_D)
                starts = starts[beginnings_D[nearest] == starts]

            for start in starts[: _MAX_COMPARISONS - comparisons[content]].tolist():
                comparisons[content] += 1
                span = (start, start + len(passage_T))
                if shard.has_conversations:
                    is_match = np.array_equal(shards.read(*span), passage_T)
                else:
                    is_match = matches[content] < _MAX_INNER_MATCHES and self._has_text(shards, start, passage_T)
                if is_match:
                    matches[content] += 1
                    yield content, span

    def _find_anchors(self, shards: JoinedShards, index: int) -> Iterator[tuple[_Anchor, NDArray[np.int64]]]:
        """Yield the anchors in each block of a shard, with the offsets at which they begin."""
        shard_end = shards.starts[index + 1]
        for start in range(shards.starts[index], shard_end, _BLOCK_TOKENS):
            count = min(_BLOCK_TOKENS, shard_end - start)
            block_T = shards.read(start, start + count + _ANCHOR_WIDTHS[-1])
            for width, hashes_T in _hash_runs(block_T).items():
                if width not in self._widths:
                    continue
                hits = np.flatnonzero(self._filter[_filter_slots(hashes_T[:count])])
                hit_hashes = hashes_T[hits]
                for value in np.unique(hit_hashes).tolist():
                    for anchor in self._anchors.get((width, value), ()):
                        yield anchor, start + hits[hit_hashes == value]

    def _has_text(self, shards: JoinedShards, start: int, passage_T: NDArray[np.uint32]) -> bool:
        """Return whether all of a passage's text is at an offset, even if its edges have become other tokens."""
        end = start + len(passage_T)
        is_short = len(passage_T) < _MIN_INNER_TOKENS
        if not is_short and np.array_equal(shards.read(start, end), passage_T):
            return True

        # A passage may begin or end inside a character.
        text = self._encoding.decode(passage_T).strip("\N{REPLACEMENT CHARACTER}")
        surroundings = self._encoding.decode(shards.read(start - _EDGE_TOKENS, end + _EDGE_TOKENS))
        if not text or text not in surroundings:
            return False
        _, _, following = surroundings.partition(text)
        return not (is_short and following[:1].isalnum())  # "row 10" is not "row 1" with more text

    def _count_special_tokens(self, shard: Shard) -> tuple[int, int]:
        """Return how many tokens a shard has before and after the content of each document."""
        if shard.has_conversations:
            return 0, 0
        return int(self._encoding.bos is not None), 1


def _choose_anchors(contents: Sequence[bytes]) -> dict[tuple[int, int], list[_Anchor]]:
    """Return the passages' anchors by their width and hash.

    Each is the passage's run that is rarest among all passages, so that it is not a header or a system prompt.
    """
    candidates: list[tuple[bytes, int, int, NDArray[np.uint64]]] = []
    for content in filter(None, contents):
        passage_T = decode_tokens(content)
        edge = min(_EDGE_TOKENS, len(passage_T) // 3)
        inner_T = passage_T[edge : len(passage_T) - edge]
        width = max(width for width in _ANCHOR_WIDTHS if width <= len(inner_T))
        candidates.append((content, edge, width, _hash_runs(inner_T)[width]))
    if not candidates:
        return {}

    values, counts = np.unique(np.concatenate([hashes_T for *_, hashes_T in candidates]), return_counts=True)
    anchors = defaultdict[tuple[int, int], list[_Anchor]](list)
    for content, edge, width, hashes_T in candidates:
        rarest = int(counts[np.searchsorted(values, hashes_T)].argmin())
        anchors[width, int(hashes_T[rarest])].append(_Anchor(content, edge + rarest))
    return anchors


def _hash_runs(tokens_T: NDArray[np.uint32]) -> dict[int, NDArray[np.uint64]]:
    """Return, for each width of anchors, the hash of the run that begins at each token. It combines its halves'."""
    hashes = {1: (tokens_T.astype(np.uint64) + np.uint64(1)) * _MULTIPLIER}
    for half in _ANCHOR_WIDTHS[:-1]:
        first_T = hashes[half][:-half]
        second_T = hashes[half][half:]
        hashes[2 * half] = (first_T ^ (first_T >> np.uint64(32))) * _MULTIPLIER + second_T
    return hashes


def _filter_slots(hashes: NDArray[np.uint64]) -> NDArray[np.int64]:
    return (hashes >> np.uint64(64 - _FILTER_BITS)).view(np.int64)
