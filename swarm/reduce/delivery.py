"""Encodes this peer's update for one attempt, and keeps the losses from quantising (error feedback).

`x_N` stays unchanged during a round, so every attempt encodes the same values. After the commit, `settle_chunk`
puts each counted chunk's loss into the next residual. From then on `x_N` belongs to the next round, even if late
parts of this round are still being sent.
"""

from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.reduce.rounding import Rounding
from swarm.sovereignty.permit import Permit
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.codec import Codec, Encoded
from swarm.vector.feedback import share_in
from swarm.vector.grid import Readable, Vector
from swarm.vector.kept import Kept


@dataclass(frozen=True)
class Contribution:
    """This peer's contribution: `x_N` is update plus residual, float32 [N], the same in all attempts of a round."""

    x_N: Readable
    permit: Permit


class Delivery:
    """One attempt's encodings of one peer."""

    def __init__(self, run: Run, contribution: Contribution | None, store: ChunkStore | None = None) -> None:
        """`store` is that of the residual; by default the losses get one of their own, in memory."""
        self._run = run
        self.contribution = contribution
        self._taken = Kept.zeros(run.grid, store)
        """Losses from quantising the means that this peer made with its own part in them, by chunk."""
        self._means: dict[int, bytes] = {}
        """For the same chunks, the digest of the result or the bitmap of the sum."""
        self.rounding: Rounding | None = None
        """Takes the losses of results, if this is an auxiliary peer."""
        self.is_over = False
        """Whether the round is committed. From then on `x_N` is only used to settle it."""

    def encode_part(self, chunk: int) -> Encoded:
        """This peer's own part of a chunk, encoded. After the commit, when parts come too late, it is all zeros."""
        if self.is_over:
            return self._run.codec.encode(np.zeros(self._run.grid.length(chunk), np.float32))
        self._means.pop(chunk, None)
        return self._run.codec.encode(self._own(chunk))

    def encode_mean(self, chunk: int, mean_n: Vector, own_share: float, codec: Codec) -> Encoded:
        """Encodes a mean that has this peer's own part in it unquantised. The loss goes into this peer's residual."""
        lost_n = np.empty_like(mean_n)
        data = codec.encode(mean_n, lost_n)
        share_in(lost_n, own_share)
        if chunk in self._means:  # this peer quantised a sum before, and a result now: add both losses
            lost_n += self._taken.get(chunk)
        self._note_loss(chunk, lost_n)
        return data

    def made(self, chunk: int, mark: bytes) -> None:
        """Notes the digest of the result, or the bitmap of the sum, that `encode_mean` made."""
        self._means[chunk] = mark

    def settle_chunk(self, chunk: int, left: Kept, *, digest: bytes, group_bitmap: bytes) -> None:
        """Puts the residual of a counted chunk into `left`. Raises StateError.

        `digest` is the committed result's digest. `group_bitmap` has its contributors within this peer's group. If the
        committed mean is not the last one that this peer made, only the loss of its own part remains.
        """
        if self._means.get(chunk) in (digest, group_bitmap):
            left.take(chunk, self._taken)
        else:
            left.put(chunk, loss_of(self._run, self._own(chunk)))

    def close(self) -> None:
        """Frees the losses of this attempt, after its last chunk is settled."""
        self._taken.clear()

    def _note_loss(self, chunk: int, lost_n: Vector) -> None:
        with suppress(StateError):  # a full disk drops one quantising error, but other peers wait for the mean
            self._taken.put(chunk, lost_n)

    def _own(self, chunk: int) -> Vector:
        assert self.contribution is not None
        return self.contribution.x_N[self._run.grid.bounds(chunk)]


def loss_of(run: Run, x_n: Vector) -> Vector:
    """The loss from quantising a part, which is encoded again for that."""
    lost_n = np.empty_like(x_n)
    run.codec.encode(x_n, lost_n)
    return lost_n
