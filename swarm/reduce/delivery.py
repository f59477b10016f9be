"""Encodes this peer's update for one attempt, and keeps the losses from quantising (error feedback).

`x_N` stays unchanged during a round, so every attempt encodes the same values. After the commit, `settle_chunk`
puts each counted chunk's loss into the next residual. From then on `x_N` belongs to the next round, even if late
parts of this round are still being sent.

A peer adds what quantisation or a missed round has lost, its *residual*, to its next update. Residuals change only on
commit, and `swarm.storage.residual` keeps them.

Sign convention: the outer step subtracts an update from the Shared Base, so an update is base minus local weights. A
residual is "meant minus applied" in the same direction, so it is always *added*:

    x        = update + residual          frozen at the first attempt of a round, encoded alike in retries
    residual = x - decode(encode(x))      if the chunk was counted (`Codec.encode` gives it in the same pass)
    residual = x                          if the chunk was not counted: nothing is lost, only late

The owner of a chunk adds its own part unquantised, and quantises the mean once. This takes `mean - decoded` from every
peer in the mean. The owner alone carries that loss in its residual, multiplied by W/w, because its own contribution
will be scaled by w/W. So over many rounds the sum of all applied means differs from the sum of the true means only by
the present residuals. (arXiv 1901.09847)

If guards made the owner's part count for less than its weight (`swarm.reduce.guarded_sum`), the factor grows
accordingly. If they left it out, nobody carries the loss from quantising the mean.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.sovereignty.permit import Permit
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.codec_base import Codec, Encoded
from swarm.vector.grid import Fragments, Readable, Vector
from swarm.vector.stored import Int8Chunks, int8_slot_bytes
from swarm.vector.turns import scratch


class AuxiliaryResidual:
    """Error feedback for an auxiliary peer, which has no update to carry the loss from quantising its means.

    It keeps that loss in int8, and adds it to the next result or sum that it makes for the same chunk. The loss is
    never saved: a restart or a full disk drops at most one quantising error of each chunk.
    """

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

    def begin(self, round_number: int) -> "AuxiliaryResidual":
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
        return self._lost.put_loss(chunk, mean_n, codec, share)

    def settle(self, committed: Sequence[bytes]) -> None:
        """Keeps the losses of the results with these digests, by chunk."""
        for chunk, digest in enumerate(committed):
            if self.digests.get(chunk) == digest:  # without a new loss, the earlier one is used up all the same
                self._kept[self._fragment].take(chunk, self._lost)
        self._lost.clear()
        self.digests = {}

    def _zeros(self) -> Int8Chunks:
        return Int8Chunks.zeros(self._fragments.grid(self._fragment), self._store)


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
        self._rounded = Int8Chunks.zeros(run.grid, store)
        """Losses from quantising this peer's own part, by chunk."""
        self._taken = Int8Chunks.zeros(run.grid, store)
        """Losses from quantising the means that this peer made with its own part in them, by chunk."""
        self._means: dict[int, bytes] = {}
        """For the same chunks, the digest of the result or the bitmap of the sum."""
        self.rounding: AuxiliaryResidual | None = None
        """Takes the losses of results, if this is an auxiliary peer."""
        self.is_over = False
        """Whether the round is committed. From then on `x_N` is only used to settle it."""

    def encode_part(self, chunk: int) -> Encoded:
        """This peer's own part of a chunk, encoded. After the commit, when parts come too late, it is all zeros."""
        if self.is_over:
            return self._run.codec.encode(np.zeros(self._run.grid.length(chunk), np.float32))
        self._means.pop(chunk, None)
        return self._rounded.put_loss(chunk, self._own(chunk), self._run.codec)

    def as_received(self, chunk: int) -> Vector | None:
        """This peer's part as its owner has decoded it; None if there is no update to read."""
        if self.is_over or self.contribution is None:
            return None
        x_n, codec = self._own(chunk), self._run.codec
        codec.decode_into(codec.encode(x_n), received_n := scratch(x_n.size), is_checked=True)
        return received_n

    def encode_mean(self, chunk: int, mean_n: Vector, own_share: float, codec: Codec) -> Encoded:
        """Encodes a mean that has this peer's own part in it unquantised. The loss goes into this peer's residual."""
        if chunk not in self._means:
            return self._taken.put_loss(chunk, mean_n, codec, own_share)
        # This peer quantised a sum before, and a result now: both losses count.
        data = codec.encode(mean_n, lost_n := scratch(mean_n.size))
        scale_error(lost_n, own_share)
        self._taken.add_to(chunk, lost_n)
        with suppress(StateError):
            self._taken.put(chunk, lost_n)
        return data

    def made(self, chunk: int, mark: bytes) -> None:
        """Notes the digest of the result, or the bitmap of the sum, that `encode_mean` made."""
        self._means[chunk] = mark

    def settle_chunk(self, chunk: int, left: Int8Chunks, *, digest: bytes, group_bitmap: bytes) -> None:
        """Puts the residual of a counted chunk into `left`. Raises StateError.

        `digest` is the committed result's digest. `group_bitmap` has its contributors within this peer's group. If the
        committed mean is not the last one that this peer made, only the loss of its own part remains.
        """
        if self._means.get(chunk) in (digest, group_bitmap):
            left.take(chunk, self._taken)
        elif chunk in self._rounded:
            left.take(chunk, self._rounded)
        else:
            left.put(chunk, quantisation_error(self._run, self._own(chunk)))

    def close(self) -> None:
        """Frees the losses of this attempt, after its last chunk is settled."""
        self._taken.clear()
        self._rounded.clear()

    def _own(self, chunk: int) -> Vector:
        assert self.contribution is not None
        return self.contribution.x_N[self._run.grid.bounds(chunk)]


def quantisation_error(run: Run, x_n: Vector) -> Vector:
    """The loss from quantising a part, which is encoded again for that."""
    lost_n = np.empty_like(x_n)
    run.codec.encode(x_n, lost_n)
    return lost_n


def scale_error(lost_N: Vector, share: float) -> None:
    """Turns the loss from quantising a mean into its owner's residual, in place: `share` is W / w."""
    assert share >= 0, share
    if share != 1:
        np.multiply(lost_N, np.float32(share), out=lost_N)
