"""This peer's masked parts in one attempt, and their residual for the next round (error feedback).

Unlike in `swarm.reduce.delivery`, an owner also quantises and masks its own part: a sum is exact only if all parts are
codes. Stochastic rounding is drawn from a secret of this attempt.
"""

from contextlib import suppress

from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.reduce.delivery import Contribution, Delivery
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.codec_base import Encoded
from swarm.vector.grid import Vector
from swarm.vector.masks import chunk_key, mask, stream
from swarm.vector.secure_codes import WORD, Words
from swarm.vector.stored import Int8Chunks
from swarm.vector.turns import scratch


class MaskedParts(Delivery):
    """One attempt's masked parts of one peer."""

    def __init__(
        self, run: Run, contribution: Contribution | None, stage: SecureSumDriver, weight: int, store: ChunkStore
    ) -> None:
        super().__init__(run, contribution, store)
        self.driver = stage
        self._weight = weight

    def encode_part(self, chunk: int) -> Encoded:
        if self.is_over:
            return bytes(WORD.itemsize * self._run.grid.length(chunk))
        return self.masked(chunk).data.cast("B")

    def masked(self, chunk: int) -> Words:
        """This peer's masked part of a chunk, as words of shape (n,)."""
        codes_n, lost_n = self._codes(chunk)
        with suppress(StateError):  # `settle_chunk` computes it again
            self._rounded.put(chunk, lost_n)
        keys = self.driver.pair_keys(chunk)
        masked_n = mask(
            codes_n, self._weight, participant=self.driver.index, pairs=keys, own=self.driver.own_key(chunk)
        )
        return masked_n.astype(WORD, copy=False)

    def settle_chunk(self, chunk: int, left: Int8Chunks, *, digest: bytes, group_bitmap: bytes) -> None:
        has_made = self._means.get(chunk) in (digest, group_bitmap)
        if chunk in self._rounded and not has_made:
            left.take(chunk, self._rounded)
            return
        left_n = self._rounded.get(chunk) if chunk in self._rounded else self._codes(chunk)[1]
        if has_made:
            self._taken.add_to(chunk, left_n)
        left.put(chunk, left_n)

    def _codes(self, chunk: int) -> tuple[Words, Vector]:
        """This peer's part of a chunk as codes, and the loss."""
        x_n = self._own(chunk)
        codes = self._run.secure_codes
        key = chunk_key(self.driver.rounding, self.driver.masking_groups.group, "rounding", chunk)
        lost_n = scratch(x_n.size)
        return codes.encode(x_n, self.driver.ranges(chunk), stream(key, x_n.size), lost_n), lost_n
