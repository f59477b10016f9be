"""Encodes this peer's update for one attempt, and keeps the quantisation errors for error feedback.

A *part* is one chunk of an update. Whatever quantisation or a missed round has lost is a peer's *residual*, which it
adds to its next update. An update is the Shared Base minus the local weights, and a residual is "intended minus
applied" in the same direction:

    x        = update + residual          frozen at a round's first attempt, so that retries encode the same values
    residual = x - decode(encode(x))      if the chunk was counted (`Codec.encode` computes this in the same pass)
    residual = x                          if it was not counted, so that the update is only delayed

The residual (`swarm.storage.residual`) changes only when a round commits, and `Delivery.settle_chunk` then supplies the
error of each counted chunk. From the commit on, the memory of `x` belongs to the next round, even if late parts of this
round are still being sent.

The owner of a chunk adds its own part unquantised, and quantises the mean once, which deprives every contributor of
`mean - decoded`. The owner alone carries that error in its residual. It multiplies it by W / w, the total weight over
its own, because its next update will be scaled by w / W. Over many rounds, the sum of all applied means therefore
differs from the sum of the true means only by the current residuals (arXiv 1901.09847).

If the guards have scaled the owner's part down (`guarded_sum.py`), the factor grows accordingly. If they have left it
out, nobody carries the mean's error.

Under `reduce.verified`, the owner quantises its own part like any other, and carries both errors.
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
from swarm.vector.threads import scratch


@dataclass(frozen=True)
class Contribution:
    """What this peer contributes to a round, together with the gate's permit to send it."""

    x_N: Readable
    """The update plus the residual, in float32. It is the same in all attempts of a round."""
    permit: Permit


class Delivery:
    """Encodes one peer's parts and means in one attempt, and remembers what each encoding has lost.

    The errors are kept in `store`, which should be that of the residual, so that they can move there without a copy.
    By default they get a store of their own in memory.
    """

    def __init__(self, run: Run, contribution: Contribution | None, store: ChunkStore | None = None) -> None:
        self._run = run
        self.contribution = contribution
        self._part_errors = Int8Chunks.zeros(run.grid, store)
        """The quantisation errors of this peer's own parts."""
        self._mean_errors = Int8Chunks.zeros(run.grid, store)
        """The scaled quantisation errors of the means that this peer has computed with its own part in them."""
        self._mean_ids: dict[int, bytes] = {}
        """What identifies each of those means: the digest of a result, or the contributors' bitmap of a sum."""
        self.auxiliary_residual: AuxiliaryResidual | None = None
        """On an auxiliary peer, the residual that takes the errors of its means."""
        self.is_committed = False
        """Whether the round is committed, or the update replaced. Only `settle_chunk` may then read the update."""

    @property
    def sends_parts(self) -> bool:
        """Whether this peer has parts for other owners. Otherwise it only requests their results."""
        return self.contribution is not None

    def encode_part(self, chunk: int) -> Encoded:
        """Encode this peer's part of a chunk. After the commit, when no part can count any more, encode zeros."""
        if self.is_committed:
            return self._run.codec.encode(np.zeros(self._run.grid.length(chunk), np.float32))
        self._mean_ids.pop(chunk, None)
        return self._part_errors.encode_keeping_error(chunk, self._own_part(chunk), self._run.codec)

    def as_received(self, chunk: int) -> Vector | None:
        """Return this peer's part as its owner decodes it, or None if there is no update to read.

        The values are in this thread's scratch buffer, so they are valid only until its next use.
        """
        if self.is_committed or self.contribution is None:
            return None

        x_n = self._own_part(chunk)
        data = self._run.codec.encode(x_n)
        received_n = scratch(x_n.size)
        self._run.codec.decode_into(data, received_n, is_checked=True)
        return received_n

    def encode_mean(self, chunk: int, mean_n: Vector, error_factor: float, codec: Codec) -> Encoded:
        """Encode a mean with this peer's part in it, and keep its error times `error_factor`, W / w."""
        if chunk not in self._mean_ids:
            return self._mean_errors.encode_keeping_error(chunk, mean_n, codec, error_factor)

        # This peer quantised its group's sum, and then took over from the failed owner above. Both errors count.
        error_n = scratch(mean_n.size)
        data = codec.encode(mean_n, error_n)
        scale_error(error_n, error_factor)
        self._mean_errors.add_to(chunk, error_n)
        with suppress(StateError):
            self._mean_errors.put(chunk, error_n)
        return data

    def note_mean(self, chunk: int, mean_id: bytes) -> None:
        """Record which mean `encode_mean` has encoded: a result by its digest, or a sum by its contributors' bitmap."""
        self._mean_ids[chunk] = mean_id

    def settle_chunk(self, chunk: int, residual: Int8Chunks, *, digest: bytes, group_bitmap: bytes) -> None:
        """Write the error of a chunk that the committed round has counted into the next residual.

        That is the error of this peer's last mean if that mean was committed, and that of its part. An owner
        quantises even its own part, so that others can recompute the mean.

        Args:
            chunk: The chunk's number.
            residual: The residual for the next round.
            digest: The digest of the committed result.
            group_bitmap: The committed result's contributors within this peer's group.

        Raises:
            StateError: The residual cannot be written.
        """
        is_own_mean = self._mean_ids.get(chunk) in (digest, group_bitmap)
        if chunk in self._part_errors and not is_own_mean:
            residual.take(chunk, self._part_errors)
            return

        error_n = self._part_errors.get(chunk) if chunk in self._part_errors else self._recompute_part_error(chunk)
        if is_own_mean:
            self._mean_errors.add_to(chunk, error_n)
        residual.put(chunk, error_n)

    def _recompute_part_error(self, chunk: int) -> Vector:
        return quantisation_error(self._run, self._own_part(chunk))

    def close(self) -> None:
        """Free this attempt's errors. Call this after its last chunk has been settled."""
        self._mean_errors.clear()
        self._part_errors.clear()

    def _own_part(self, chunk: int) -> Vector:
        assert self.contribution is not None
        return self.contribution.x_N[self._run.grid.bounds(chunk)]


class AuxiliaryResidual:
    """Error feedback for an auxiliary peer, which has no update that could carry the quantisation error of its means.

    It keeps each error in int8, and adds it to the next result or sum that it computes for the same chunk. The errors
    are never saved, so a restart or a full disk loses at most one error per chunk. They are kept in `store`, or by
    default in memory.
    """

    def __init__(self, fragments: Fragments, store: ChunkStore | None = None) -> None:
        self._fragments = fragments
        self._store = ChunkStore(int8_slot_bytes(fragments.whole)) if store is None else store
        self._committed: dict[int, Int8Chunks] = {}
        """The errors of committed results, by fragment."""
        self._fragment = 0
        self._pending = self._zeros()
        """The errors of the current attempt's means."""
        self.digests: dict[int, bytes] = {}
        """For each chunk, the digest of the result that must be committed for its pending error to count."""

    def begin(self, round_number: int) -> AuxiliaryResidual:
        """Begin an attempt, dropping the errors of any earlier attempt that did not commit, and return self."""
        self._pending.release()
        self._fragment = self._fragments.of_round(round_number)
        self._pending = self._zeros()
        self.digests = {}
        if self._fragment not in self._committed:
            self._committed[self._fragment] = self._zeros()
        return self

    def add_error(self, chunk: int, mean_n: Vector, share: float = 1.0) -> None:
        """Add the chunk's error from earlier rounds to a mean, in place.

        `share` is the mean's weight in the round's result, which is below 1 for a group's sum. Errors are stored at the
        scale of the result.
        """
        self._committed[self._fragment].add_to(chunk, mean_n, 1 / share)

    def encode(self, chunk: int, mean_n: Vector, codec: Codec, share: float = 1.0) -> Encoded:
        """Encode a mean to which `add_error` has been applied, and keep the new error as pending."""
        return self._pending.encode_keeping_error(chunk, mean_n, codec, share)

    def settle(self, committed: Sequence[bytes]) -> None:
        """Keep the pending errors of the results that were committed, given the committed digest of every chunk."""
        for chunk, digest in enumerate(committed):
            if self.digests.get(chunk) == digest:
                # The earlier error has been used up, so it is replaced even if there is no new one.
                self._committed[self._fragment].take(chunk, self._pending)
        self._pending.clear()
        self.digests = {}

    def _zeros(self) -> Int8Chunks:
        return Int8Chunks.zeros(self._fragments.grid(self._fragment), self._store)


def quantisation_error(run: Run, x_n: Vector) -> Vector:
    """Return what quantising a part loses, by encoding it again."""
    error_n = np.empty_like(x_n)
    run.codec.encode(x_n, error_n)
    return error_n


def scale_error(error_n: Vector, factor: float) -> None:
    """Turn a mean's quantisation error into its owner's residual, by multiplying it in place by `factor`, W / w."""
    assert factor >= 0, factor
    if factor != 1:
        np.multiply(error_n, np.float32(factor), out=error_n)
