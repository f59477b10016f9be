"""The means of a run's secure sums, with its codes, ranges and residuals. Masks cancel, and are left out.

Shapes: P members, N elements.
"""

import numpy as np
from numpy.typing import NDArray

from swarm.charter.manifest import SecureSum
from swarm.vector.grid import Vector
from swarm.vector.secure_codes import SecureCodes


class SecureMeans:
    """Averages updates round by round as a secure sum does, and records the error of its quantisation."""

    def __init__(self, rule: SecureSum) -> None:
        self._rule = rule
        self._codes = SecureCodes(rule.bits, rule.block_elements)
        self._random = np.random.default_rng(0)
        self._ranges_K: Vector | None = None
        self._residuals_PN = np.zeros((1, 1), np.float32)
        self.errors: list[float] = []
        """For each round: the distance from the updates' true mean, as a share of that mean's length."""

    def mean(self, updates_PN: NDArray[np.float32]) -> Vector:
        """The next round's mean."""
        rule = self._rule
        codes = self._codes
        members, elements = updates_PN.shape
        ranges_K = self._ranges_K
        if ranges_K is None:
            ranges_K = np.full(codes.blocks(elements), rule.kappa * rule.initial_rms, np.float32)
        offers_PN = updates_PN + self._residuals_PN
        self._residuals_PN = np.empty_like(updates_PN)
        sum_N = np.zeros(elements, np.uint16)
        for offer_N, lost_N in zip(offers_PN, self._residuals_PN, strict=True):
            sum_N += codes.encode(offer_N, ranges_K, self._random.integers(2**16, size=elements, dtype="u2"), lost_N)
        mean_N = codes.decode_sum(sum_N, ranges_K, members, np.empty(elements, np.float32)) / np.float32(members)
        self._ranges_K = codes.next_ranges(mean_N, kappa=rule.kappa, floor_rms=rule.floor_rms)
        true_N = updates_PN.mean(axis=0)
        self.errors.append(float(np.linalg.norm(mean_N - true_N) / np.linalg.norm(true_N)))
        return mean_N
