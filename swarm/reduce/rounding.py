"""Error feedback for an auxiliary peer, which has no update to carry the loss from quantising its means.

It keeps that loss, and adds it to the next result or sum that it makes for the same chunk. The loss is kept in memory
only: a restart drops at most one quantising error of each chunk.
"""

from collections.abc import Sequence

import numpy as np

from swarm.vector.codec import Codec, Encoded
from swarm.vector.fragments import Fragments
from swarm.vector.grid import Vector
from swarm.vector.int8 import Int8Block

_BLOCK_ELEMENTS = 128


class Rounding:
    """One auxiliary peer's losses, in int8."""

    def __init__(self) -> None:
        self._codec = Int8Block(_BLOCK_ELEMENTS)
        self._kept: dict[tuple[int, int], bytes] = {}
        """Losses of committed results, by fragment and chunk."""
        self._fragment = 0
        self._lost: dict[int, bytes] = {}
        """Losses of the latest attempt's results, by chunk."""
        self.digests: dict[int, bytes] = {}
        """The digests of those results, or of the results that hold its sums."""

    def begin(self, fragments: Fragments, round_number: int) -> "Rounding":
        """Begins an attempt, and forgets the results of one that was not committed."""
        self._fragment, self._lost, self.digests = fragments.of_round(round_number), {}, {}
        return self

    def add_loss(self, chunk: int, mean_n: Vector, share: float = 1.0) -> None:
        """Adds the chunk's earlier loss to a mean, float32 [n], in place.

        `share` is the mean's weight in the round's result: below 1 for a group's sum. Losses are kept at that weight.
        """
        kept = self._kept.get((self._fragment, chunk))
        if kept is not None:
            self._codec.accumulate(kept, mean_n.size, 1 / share, mean_n, is_checked=True)

    def encode(self, chunk: int, mean_n: Vector, codec: Codec, share: float = 1.0) -> Encoded:
        """Encodes a mean after `add_loss`, and notes the new loss."""
        lost_n = np.empty_like(mean_n)
        data = codec.encode(mean_n, lost_n)
        self._lost[chunk] = bytes(self._codec.encode(np.multiply(lost_n, np.float32(share), out=lost_n)))
        return data

    def settle(self, committed: Sequence[bytes]) -> None:
        """Keeps the losses of the results with these digests, by chunk."""
        for chunk, digest in enumerate(committed):
            if self.digests.get(chunk) == digest and chunk in self._lost:
                self._kept[self._fragment, chunk] = self._lost[chunk]
        self._lost, self.digests = {}, {}
