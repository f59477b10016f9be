"""Error feedback for an auxiliary peer, which has no update to carry the loss from quantising its means.

It keeps that loss, and adds it to the next result or sum that it makes for the same chunk. The loss is never saved: a
restart or a full disk drops at most one quantising error of each chunk.
"""

from collections.abc import Sequence
from contextlib import suppress

import numpy as np

from swarm.errors import StateError
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.codec import Codec, Encoded
from swarm.vector.grid import Fragments, Vector
from swarm.vector.stored import Int8Chunks, int8_slot_bytes


class Rounding:
    """One auxiliary peer's losses, in int8."""

    def __init__(self, fragments: Fragments, store: ChunkStore | None = None) -> None:
        """By default in a store of its own, in memory."""
        self._fragments = fragments
        self._store = store or ChunkStore(int8_slot_bytes(fragments.whole))
        self._kept: dict[int, Int8Chunks] = {}
        """Losses of committed results, by fragment."""
        self._fragment = 0
        self._lost = self._zeros()
        """Losses of the latest attempt's results."""
        self.digests: dict[int, bytes] = {}
        """The digests of those results, or of the results that hold its sums."""

    def begin(self, round_number: int) -> "Rounding":
        """Begins an attempt, and forgets the results of one that was not committed."""
        self._lost.release()
        self._fragment = self._fragments.of_round(round_number)
        self._lost, self.digests = self._zeros(), {}
        if self._fragment not in self._kept:
            self._kept[self._fragment] = self._zeros()
        return self

    def add_loss(self, chunk: int, mean_n: Vector, share: float = 1.0) -> None:
        """Adds the chunk's earlier loss to a mean, float32 [n], in place.

        `share` is the mean's weight in the round's result: below 1 for a group's sum. Losses are kept at that weight.
        """
        self._kept[self._fragment].add_to(chunk, mean_n, 1 / share)

    def encode(self, chunk: int, mean_n: Vector, codec: Codec, share: float = 1.0) -> Encoded:
        """Encodes a mean after `add_loss`, and notes the new loss."""
        lost_n = np.empty_like(mean_n)
        data = codec.encode(mean_n, lost_n)
        with suppress(StateError):  # other peers wait for the mean
            self._lost.put(chunk, np.multiply(lost_n, np.float32(share), out=lost_n))
        return data

    def settle(self, committed: Sequence[bytes]) -> None:
        """Keeps the losses of the results with these digests, by chunk."""
        for chunk, digest in enumerate(committed):
            if self.digests.get(chunk) == digest:  # without a new loss, the earlier one is used up all the same
                self._kept[self._fragment].take(chunk, self._lost)
        self._lost.clear()
        self.digests = {}

    def _zeros(self) -> Int8Chunks:
        return Int8Chunks.zeros(self._fragments.grid(self._fragment), self._store)
