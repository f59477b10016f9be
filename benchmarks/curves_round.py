"""The arithmetic of one round, slow and obvious: every peer's part of every chunk, one after the other.

The codec, the grid, error feedback and guards are the swarm's own. Streams, votes, ledgers and masks are left out,
since they change no number. Weights are equal. One region, so one level.

Shape letters: P peers, N elements of the vector, n elements of a chunk.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from swarm.charter.manifest import Training
from swarm.identity.peer_id import PeerId
from swarm.reduce.guarded_sum import GuardedSum
from swarm.reduce.judge import Judge
from swarm.vector.codec import Codec
from swarm.vector.feedback import share_in
from swarm.vector.grid import Grid, Vector


@dataclass(frozen=True)
class Averaged:
    """The outcome of a round."""

    mean_N: Vector
    """The result, as every peer decodes it."""
    residuals_PN: tuple[Vector, ...]
    """Each peer's residual."""


def average(
    grid: Grid,
    codec: Codec,
    x_PN: Sequence[Vector],
    round_number: int,
    judges: Mapping[PeerId, Judge] | None = None,
    result_codec: Codec | None = None,
) -> Averaged:
    """The mean of the peers' updates: through `codec` to a chunk's owner, through `result_codec` on the way back.

    Without `result_codec`, results have the codec of updates.

    `judges` are the guards' memories of the peers, in the order of `x_PN`; None: owners have no guards.

    An owner's own part is counted exactly, since it is not sent. The owner's residual takes the error of quantising the
    mean. Ownership moves on by one peer with every chunk and with every round.
    """
    peers, of_results = len(x_PN), result_codec or codec
    mean_N = np.empty_like(x_PN[0])
    residuals_PN = tuple(np.zeros_like(x_N) for x_N in x_PN)
    for judge in (judges or {}).values():
        judge.peaks.begin(round_number, Training())
    for chunk in range(grid.chunks):
        bounds, length = grid.bounds(chunk), grid.length(chunk)
        owner = (chunk + round_number) % peers
        parts = [
            b"" if peer == owner else codec.encode(x_N[bounds], residuals_PN[peer][bounds])
            for peer, x_N in enumerate(x_PN)
        ]
        if judges is None:
            sum_n, share = x_PN[owner][bounds].copy(), float(peers)
            for data in filter(None, parts):
                codec.accumulate(data, length, 1, sum_n)
            np.divide(sum_n, np.float32(peers), out=sum_n)
        else:
            sum_n, share = _guarded(codec, parts, x_PN[owner][bounds], judges)
        lost_n = residuals_PN[owner][bounds]
        of_results.decode_into(of_results.encode(sum_n, lost_n), mean_N[bounds])
        share_in(lost_n, share)
    return Averaged(mean_N, residuals_PN)


def _guarded(
    codec: Codec, parts: Sequence[bytes], own_n: Vector, judges: Mapping[PeerId, Judge]
) -> tuple[Vector, float]:
    """The mean of an owner with guards, and the factor by which its residual takes the error of quantising that mean.

    The owner's own part is the empty one.
    """
    names = list(judges)
    owner = names[parts.index(b"")]
    updates = GuardedSum(codec, judges[owner], len(parts), np.empty_like(own_n), np.empty_like(own_n))
    updates.add_own(owner, own_n, 1)
    for name, data in zip(names, parts, strict=True):
        if name != owner:
            updates.add_part(name, data, 1)
    merged = updates.merge()
    counted = len(parts) - len(merged.left_out)
    return merged.values_n, counted / merged.own_factor if merged.own_factor else 0.0
