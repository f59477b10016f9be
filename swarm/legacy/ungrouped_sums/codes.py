"""Rounds and masks parts as codes of 16 bits, which each peer multiplies by its weight.

Shape letters: n elements of a chunk, k blocks of it.
"""

from collections.abc import Set
from contextlib import suppress

from swarm.errors import ProtocolError, StateError
from swarm.reduce.secure.group_codes import GroupCodes
from swarm.reduce.secure.parts import MaskedParts
from swarm.vector.grid import Vector
from swarm.vector.masked_bytes import PartKeys
from swarm.vector.masks import mask, stream
from swarm.vector.secure_codes import Codes, SecureCodes
from swarm.vector.threads import scratch


class WeightedCodes(GroupCodes):
    """The codes of peers that all clip to the public ranges."""

    def check_fit(self) -> None:
        codes = self._run.secure_codes
        weight = sum(self._weights[index] for index in self._group)
        if not codes.fits(weight):
            raise ProtocolError(
                f"weights of {weight} together at {codes.bits} bits do not fit into the 16 bits of a secure sum"
            )

    def codes_of_peer(self, index: int) -> SecureCodes:
        return self._run.secure_codes

    def ranges_of_peer(self, index: int, ranges_k: Vector) -> Vector:
        return ranges_k

    def _decode(self, sum_n: Codes, indices: Set[int], ranges_k: Vector, out_n: Vector) -> bool:
        codes = self._run.secure_codes
        weight = sum(self._weights[index] for index in indices)
        if not codes.is_sum(sum_n, weight):
            return False
        codes.decode_sum(sum_n, ranges_k, weight, out_n)
        return True


class WeightedParts(MaskedParts):
    """One peer's masked parts of 16 bits."""

    def _mask(self, chunk: int, keys: PartKeys) -> Codes:
        codes_n, error_n = self._round_to_16_bits(chunk)
        with suppress(StateError):  # `settle_chunk` can recompute the error
            self._part_errors.put(chunk, error_n)
        weight = self.driver.roster.weights[keys.index]
        return mask(codes_n, weight, index=keys.index, pairs=keys.pairs, own=keys.own)

    def _recompute_part_error(self, chunk: int) -> Vector:
        _, error_n = self._round_to_16_bits(chunk)
        return error_n

    def _round_to_16_bits(self, chunk: int) -> tuple[Codes, Vector]:
        """Return this peer's part of a chunk as integer codes, and their error in this thread's scratch buffer."""
        x_n = self._own_part(chunk)
        noise_n = stream(self._rounding_key(chunk), x_n.size)
        error_n = scratch(x_n.size)
        codes_n = self._own_codes.encode(x_n, self._own_ranges(chunk), noise_n, error_n)
        return codes_n, error_n
