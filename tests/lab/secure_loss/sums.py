"""DiLoCo with the arithmetic of one group's secure sums. Masks cancel exactly, and are left out.

The codes, ranges and result codec are the product's. As in `swarm.diloco.algorithm`, residuals are kept in float32,
whereas a real peer stores them in int8.

Shapes: M members, F elements of a fragment, n of a chunk, K blocks of a chunk.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np

from swarm.diloco.algorithm import DiLoCo, Reduced, Replica
from swarm.reduce.delivery import scale_error
from swarm.vector.grid import Vector
from swarm.vector.secure_codes import SecureCodes, pack_ranges, unpack_ranges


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
    _ranges: dict[tuple[int, int], Vector] = field(default_factory=dict[tuple[int, int], Vector])
    """The ranges that follow from the last mean, by fragment and chunk."""

    def average(
        self, number: int, contributors: Sequence[Replica], x_MF: Sequence[Vector], weights: Sequence[int]
    ) -> Reduced:
        run = self.run
        rule = run.secure
        members = len(contributors)
        assert rule is not None and members <= rule.group_size and set(weights) == {1}
        codes = SecureCodes(rule.bits, rule.block_elements, group_peers=members)
        grid = run.of_round(number).grid
        fragment = run.fragments.of_round(number)

        mean_F = np.empty_like(x_MF[0])
        residuals_MF = tuple(np.empty_like(x_F) for x_F in x_MF)
        for chunk in range(grid.chunks):
            bounds = grid.bounds(chunk)
            ranges_K = self._ranges.get((fragment, chunk))
            if ranges_K is None:
                blocks = codes.blocks(grid.length(chunk))
                initial_K = np.full(blocks, rule.kappa * rule.initial_rms, np.float32)
                ranges_K = unpack_ranges(pack_ranges(initial_K), blocks)

            # The owner's own part is rounded like all others, because it is masked too.
            sum_n = np.zeros(grid.length(chunk), codes.dtype)
            for x_F, residual_F in zip(x_MF, residuals_MF, strict=True):
                noise_n = self.random.integers(2**16, size=sum_n.size, dtype=np.uint16)
                sum_n += codes.encode(x_F[bounds], ranges_K, noise_n, residual_F[bounds])
                self._count_clipped(x_F[bounds], ranges_K, rule.block_elements)
            exact_n = codes.decode_sum(sum_n, ranges_K, members, np.empty(sum_n.size, np.float32)) / np.float32(members)

            # The mean returns in the result codec, whose error joins the owner's residual.
            error_n = np.empty_like(exact_n)
            result = run.result_codec.encode(exact_n, error_n)
            run.result_codec.decode_into(result, mean_F[bounds])
            scale_error(error_n, members)
            owner = (chunk + number) % members
            residuals_MF[owner][bounds] += error_n

            # Earlier rounds had only a share of a pass's steps, so they set no ranges (reduce/secure/peer_state.py).
            if number >= run.fragments.count:
                next_K = codes.next_ranges(mean_F[bounds], kappa=rule.kappa, floor_rms=rule.floor_rms)
                self._ranges[fragment, chunk] = next_K

        true_F = np.mean(x_MF, axis=0)
        self.errors.append(float(np.linalg.norm(mean_F - true_F) / np.linalg.norm(true_F)))
        return Reduced(mean_F, residuals_MF, (float(members),) * grid.chunks)

    def _count_clipped(self, x_n: Vector, ranges_K: Vector, block_elements: int) -> None:
        ranges_n = np.repeat(ranges_K, block_elements)[: x_n.size]
        self.sent_elements += x_n.size
        self.clipped_elements += int(np.count_nonzero(np.abs(x_n) > ranges_n))
