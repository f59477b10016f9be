"""Rounds and masks this peer's parts for a secure sum, and keeps their errors for error feedback.

A *part* is one chunk of an update. This replaces the encoding of `swarm.reduce.delivery`. Here an owner rounds and
masks even its own part, because the sum is exact only if all parts are integer codes. The rounding is stochastic, and
drawn from a secret seed of this attempt, so that encoding a chunk again gives the same codes and the same error.
"""

from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.reduce.delivery import Contribution, Delivery
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.codec_base import Encoded
from swarm.vector.grid import Vector
from swarm.vector.masked_bytes import PartKeys, encode_masked, rounding_error
from swarm.vector.masks import chunk_key
from swarm.vector.secure_codes import Codes, SecureCodes


class MaskedParts(Delivery):
    """One peer's masked parts in one attempt. The peer applies its own weight, since owners only add."""

    def __init__(self, run: Run, contribution: Contribution | None, driver: SecureSumDriver, store: ChunkStore) -> None:
        super().__init__(run, contribution, store)
        self.driver = driver

    @property
    def sends_parts(self) -> bool:
        return super().sends_parts and self.driver.needs_parts

    def encode_part(self, chunk: int) -> Encoded:
        """Return the bytes of this peer's masked part of a chunk, or zeros after the commit."""
        if self.is_committed:
            return bytes(self._run.part_bytes(chunk))
        return self.masked(chunk).data.cast("B")

    def masked(self, chunk: int) -> Codes:
        """Return this peer's masked part of a chunk, and keep the error from clipping and rounding it.

        Raises:
            ProtocolError: The secure sum has ended.
        """
        # Keep this order. If the driver has meanwhile forgotten the pair keys, `own_key` raises, so a part can never
        # leave without its pairwise masks.
        pair_keys = self.driver.pair_keys(chunk)
        own_key = self.driver.own_key(chunk)
        keys = PartKeys(index=self.driver.index, rounding=self._rounding_key(chunk), own=own_key, pairs=pair_keys)
        return self._mask(chunk, keys)

    def _recompute_part_error(self, chunk: int) -> Vector:
        x_n = self._own_part(chunk)
        return rounding_error(self._own_codes, x_n, self._own_ranges(chunk), self._rounding_key(chunk))

    def _mask(self, chunk: int, keys: PartKeys) -> Codes:
        codes = self._own_codes
        x_n = self._own_part(chunk)
        ranges_k = self._own_ranges(chunk)
        try:
            with self._part_errors.writing(chunk) as error_out:
                return encode_masked(codes, x_n, ranges_k, keys, error_out)
        except StateError:  # `settle_chunk` can recompute the error
            return encode_masked(codes, x_n, ranges_k, keys)

    def _rounding_key(self, chunk: int) -> bytes:
        return chunk_key(self.driver.rounding, self.driver.masking_groups.sum_id, "rounding", chunk)

    @property
    def _own_codes(self) -> SecureCodes:
        return self.driver.group_codes.codes_of_peer(self.driver.index)

    def _own_ranges(self, chunk: int) -> Vector:
        return self.driver.group_codes.ranges_of_peer(self.driver.index, self.driver.ranges(chunk))
