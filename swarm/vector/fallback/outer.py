"""The loops of the outer step with numpy: for machines without a compiler, and as a reference in tests.

Every operation is one ufunc, and separate calls are never fused. Each function reads `before`, which is (base, *state),
and writes `after`. All are contiguous float32 [N], but Nesterov's momentum may be the bits of bfloat16. An output may
be the very memory of its input, and the new base that of the mean.
"""

from collections.abc import Iterator

import numpy as np

from swarm.vector.digest import checksum
from swarm.vector.grid import BFLOAT16, Quantised, StateVector, Vector
from swarm.vector.halved import from_bfloat16, to_bfloat16
from swarm.vector.kernels import kernels

Mean = Vector | Quantised
"""A round's mean update. The compiled loops decode one that is quantised on their way, which saves a pass."""
Vectors = tuple[StateVector, ...]

# Small enough that a tile of base, state, mean and scratch stays in the second-level cache.
_TILE_ELEMENTS = 32_768


# The numpy error settings of a trainer's process must not decide whether a step succeeds.
@np.errstate(all="ignore")
def descend(mean_N: Mean, before: Vectors, after: Vectors, constants: Vector) -> list[int]:
    """`NesterovRule` without momentum."""
    (lr,) = constants
    for g_n, s_n, _, base_n, new_base_n in _tiles(mean_N, *before, *after):
        np.multiply(g_n, lr, out=s_n)
        np.subtract(base_n, s_n, out=new_base_n)
    return [*map(checksum, after)]


@np.errstate(all="ignore")
def nesterov(mean_N: Mean, before: Vectors, after: Vectors, constants: Vector) -> list[int]:
    """`NesterovRule`."""
    lr, momentum, lookahead = constants
    is_halved = before[1].dtype == BFLOAT16
    for g_n, s_n, _, base_n, old_m_n, new_base_n, m_n in _tiles(mean_N, *before, *after):
        np.multiply(from_bfloat16(old_m_n) if is_halved else old_m_n, momentum, out=s_n)
        np.add(s_n, g_n, out=s_n)
        m_n[:] = to_bfloat16(s_n) if is_halved else s_n
        np.multiply(s_n, lookahead, out=s_n)
        np.add(s_n, g_n, out=s_n)
        np.multiply(s_n, lr, out=s_n)
        np.subtract(base_n, s_n, out=new_base_n)
    return [*map(checksum, after)]


@np.errstate(all="ignore")
def adamw(mean_N: Mean, before: Vectors, after: Vectors, constants: Vector) -> list[int]:
    """`AdamWRule`."""
    beta1, fresh1, beta2, fresh2, root_correction2, eps, step_size, keep = constants
    for g_n, s_n, d_n, base_n, old_m_n, old_v_n, new_base_n, m_n, v_n in _tiles(mean_N, *before, *after):
        np.multiply(old_m_n, beta1, out=m_n)
        np.multiply(g_n, fresh1, out=s_n)
        np.add(m_n, s_n, out=m_n)

        np.multiply(old_v_n, beta2, out=v_n)
        np.multiply(g_n, fresh2, out=s_n)
        np.multiply(s_n, g_n, out=s_n)
        np.add(v_n, s_n, out=v_n)

        np.sqrt(v_n, out=d_n)
        np.divide(d_n, root_correction2, out=d_n)
        np.add(d_n, eps, out=d_n)
        np.divide(m_n, d_n, out=s_n)
        np.multiply(s_n, step_size, out=s_n)
        np.multiply(base_n, keep, out=d_n)
        np.subtract(d_n, s_n, out=new_base_n)
    return [*map(checksum, after)]


def _tiles(mean_N: Mean, *vectors: StateVector) -> Iterator[Vectors]:
    """For each tile: its part of the mean, two pieces of scratch memory, and its part of each vector."""
    if isinstance(mean_N, Quantised):
        quantised, mean_N = mean_N, np.empty(mean_N.codes_N.size, np.float32)
        kernels.dequantise(*quantised, 1.0, mean_N)
    assert (mean_N.dtype, mean_N.shape) == (np.float32, vectors[0].shape), (mean_N.dtype, mean_N.shape)
    scratch = np.empty((2, min(mean_N.size, _TILE_ELEMENTS)), np.float32)
    for start in range(0, mean_N.size, _TILE_ELEMENTS):
        g_n, *others = (vector_N[start : start + _TILE_ELEMENTS] for vector_N in (mean_N, *vectors))
        yield (g_n, *scratch[:, : g_n.size], *others)
