"""DiLoCo with the arithmetic of one group's secure sums. Masks cancel exactly, and are left out.

The rounding, ranges and result codec are the product's. As in `swarm.diloco.algorithm`, residuals are kept in float32,
whereas a real peer stores them in int8.

Shapes: M members, F elements of a fragment, n of a chunk, K blocks of a fragment.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from swarm.diloco.algorithm import DiLoCo, Reduced, Replica
from swarm.reduce.delivery import scale_error
from swarm.vector.grid import Vector
from swarm.vector.masked_bytes import rounding_error
from swarm.vector.secure_codes import pack_ranges, unpack_ranges


@dataclass(kw_only=True)
class SecureDiLoCo(DiLoCo):
    """A run whose members form a single group, and all contribute to every round with equal weights."""

    random: np.random.Generator
    """The source of the noise for stochastic rounding."""
    sent_elements: int = 0
    clipped_elements: int = 0
    """How many of the `sent_elements` were beyond their range."""
    errors: list[float] = field(default_factory=list[float])
    """For each round: the result's distance from the offers' true mean, as a share of that mean's length."""
    _ranges: dict[int, Vector] = field(default_factory=dict[int, Vector])
    """The ranges that follow from the last mean, by fragment."""

    def average(
        self, number: int, contributors: Sequence[Replica], x_MF: Sequence[Vector], weights: Sequence[int]
    ) -> Reduced:
        run = self.run
        rule = run.secure
        members = len(contributors)
        assert rule is not None and members <= rule.group_size and set(weights) == {1}
        codes = replace(run.secure_codes, group_peers=members)
        grid = run.of_round(number).grid
        fragment = run.fragments.of_round(number)

        ranges_K = self._ranges.get(fragment)
        if ranges_K is None:
            initial_K = np.full(codes.blocks(grid.elements), rule.kappa * rule.initial_rms, np.float32)
            ranges_K = unpack_ranges(pack_ranges(initial_K), initial_K.size)

        # The owner's own part is rounded like all others, because it is masked too.
        residuals_MF = tuple(rounding_error(codes, x_F, ranges_K, self.random.bytes(32)) for x_F in x_MF)
        true_F = sum(x_MF) / np.float32(members)
        opened_F = true_F - sum(residuals_MF) / np.float32(members)
        self._count_clipped(x_MF, ranges_K, rule.block_elements)

        # The mean returns in the result codec, whose error joins the owner's residual.
        mean_F = np.empty_like(x_MF[0])
        for chunk in range(grid.chunks):
            bounds = grid.bounds(chunk)
            error_n = np.empty(grid.length(chunk), np.float32)
            result = run.result_codec.encode(opened_F[bounds], error_n)
            run.result_codec.decode_into(result, mean_F[bounds])
            scale_error(error_n, members)
            owner = (chunk + number) % members
            residuals_MF[owner][bounds] += error_n

        # Earlier rounds had only a share of a pass's steps, so they set no ranges (reduce/secure/peer_state.py).
        if number >= run.fragments.count:
            next_K = codes.next_ranges(mean_F, kappa=rule.kappa, floor_rms=rule.floor_rms)
            self._ranges[fragment] = codes.widen_ranges(next_K)

        self.errors.append(float(np.linalg.norm(mean_F - true_F) / np.linalg.norm(true_F)))
        return Reduced(mean_F, residuals_MF, (float(members),) * grid.chunks)

    def _count_clipped(self, x_MF: Sequence[Vector], ranges_K: Vector, block_elements: int) -> None:
        ranges_F = np.repeat(ranges_K, block_elements)[: x_MF[0].size]
        for x_F in x_MF:
            self.sent_elements += x_F.size
            self.clipped_elements += int(np.count_nonzero(np.abs(x_F) > ranges_F))
