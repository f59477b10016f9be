"""Rounds and masks this peer's parts for a secure sum, and keeps their errors for error feedback.

A *part* is one chunk of an update. This replaces the encoding of `swarm.reduce.delivery`. Here an owner rounds and
masks even its own part, because the sum is exact only if all parts are integer codes. The rounding is stochastic, and
drawn from a secret seed of this attempt, so that encoding a chunk again gives the same codes and the same error.
"""

from contextlib import suppress

from swarm.chain.run import Run
from swarm.errors import StateError
from swarm.reduce.delivery import Contribution, Delivery
from swarm.reduce.secure.driver import SecureSumDriver
from swarm.vector.chunk_store import ChunkStore
from swarm.vector.codec_base import Encoded
from swarm.vector.grid import Vector
from swarm.vector.masked_bytes import PartKeys, encode_masked, rounding_error
from swarm.vector.masks import chunk_key, mask, stream
from swarm.vector.secure_codes import Codes
from swarm.vector.threads import scratch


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
        index = self.driver.index
        if self._run.masks_in_groups:
            keys = PartKeys(index=index, rounding=self._rounding_key(chunk), own=own_key, pairs=pair_keys)
            return self._mask_in_one_byte(chunk, keys)

        codes_n, error_n = self._round_to_16_bits(chunk)
        with suppress(StateError):  # `settle_chunk` can recompute the error
            self._part_errors.put(chunk, error_n)
        weight = self.driver.group_codes.multiplier(index)
        return mask(codes_n, weight, index=index, pairs=pair_keys, own=own_key)

    @property
    def quantises_own_part(self) -> bool:
        return True

    def _recompute_part_error(self, chunk: int) -> Vector:
        if self._run.masks_in_groups:
            codes = self.driver.group_codes.codes
            return rounding_error(codes, self._own_part(chunk), self._own_ranges(chunk), self._rounding_key(chunk))
        _, error_n = self._round_to_16_bits(chunk)
        return error_n

    def _mask_in_one_byte(self, chunk: int, keys: PartKeys) -> Codes:
        codes = self.driver.group_codes.codes
        x_n = self._own_part(chunk)
        ranges_k = self._own_ranges(chunk)
        try:
            with self._part_errors.writing(chunk) as error_out:
                return encode_masked(codes, x_n, ranges_k, keys, error_out)
        except StateError:  # `settle_chunk` can recompute the error
            return encode_masked(codes, x_n, ranges_k, keys)

    def _round_to_16_bits(self, chunk: int) -> tuple[Codes, Vector]:
        """Return this peer's part of a chunk as integer codes, and their error in this thread's scratch buffer."""
        x_n = self._own_part(chunk)
        noise_n = stream(self._rounding_key(chunk), x_n.size)
        error_n = scratch(x_n.size)
        codes_n = self.driver.group_codes.codes.encode(x_n, self._own_ranges(chunk), noise_n, error_n)
        return codes_n, error_n

    def _rounding_key(self, chunk: int) -> bytes:
        return chunk_key(self.driver.rounding, self.driver.masking_groups.sum_id, "rounding", chunk)

    def _own_ranges(self, chunk: int) -> Vector:
        return self.driver.group_codes.ranges_of_peer(self.driver.index, self.driver.ranges(chunk))
