"""The loops of the outer step in numpy, for machines without a compiler and as a reference in tests.

They must give the same bits as `_outer.c`, so each operation is a separate ufunc call, which numpy never fuses. Each
function reads the base and the state vectors from `before`, writes them to `after`, and returns their new checksums.
All are contiguous float32, except that Nesterov's momentum may be the bits of bfloat16. An output may share the memory
of its input, and the new base may share that of the mean.

As in the formulas of `swarm/vector/outer.py`, g is the mean update, and m and v are the moments.
"""

from collections.abc import Iterator

import numpy as np

from swarm.vector.bfloat16 import from_bfloat16, to_bfloat16
from swarm.vector.digest import checksum
from swarm.vector.grid import BFLOAT16, Quantised, StateVector, Vector
from swarm.vector.kernels import kernels

Mean = Vector | Quantised
"""A round's mean update. If it is quantised, the compiled loops decode it as they go, which saves a pass."""
Vectors = tuple[StateVector, ...]

# Small enough that a tile of base, state, mean and scratch stays in the second-level cache.
_TILE_ELEMENTS = 32_768


# The numpy error settings of a trainer's process must not decide whether a step succeeds.
@np.errstate(all="ignore")
def descend(mean_N: Mean, before: Vectors, after: Vectors, constants: Vector) -> list[int]:
    """Apply `NesterovRule` without momentum."""
    (lr,) = constants
    for g_n, step_n, _, base_n, new_base_n in _tiles(mean_N, *before, *after):
        np.multiply(g_n, lr, out=step_n)
        np.subtract(base_n, step_n, out=new_base_n)
    return [checksum(vector_N) for vector_N in after]


@np.errstate(all="ignore")
def nesterov(mean_N: Mean, before: Vectors, after: Vectors, constants: Vector) -> list[int]:
    """Apply `NesterovRule` with momentum."""
    lr, momentum, momentum_weight = constants
    is_bfloat16 = before[1].dtype == BFLOAT16
    for g_n, step_n, _, base_n, m_n, new_base_n, new_m_n in _tiles(mean_N, *before, *after):
        # m = momentum * m + g
        np.multiply(from_bfloat16(m_n) if is_bfloat16 else m_n, momentum, out=step_n)
        np.add(step_n, g_n, out=step_n)
        new_m_n[:] = to_bfloat16(step_n) if is_bfloat16 else step_n

        # base -= lr * (momentum_weight * m + g)
        np.multiply(step_n, momentum_weight, out=step_n)
        np.add(step_n, g_n, out=step_n)
        np.multiply(step_n, lr, out=step_n)
        np.subtract(base_n, step_n, out=new_base_n)
    return [checksum(vector_N) for vector_N in after]


@np.errstate(all="ignore")
def adamw(mean_N: Mean, before: Vectors, after: Vectors, constants: Vector) -> list[int]:
    """Apply `AdamWRule`."""
    beta1, one_minus_beta1, beta2, one_minus_beta2, root_correction2, eps, step_size, decay_factor = constants
    for g_n, step_n, temp_n, base_n, m_n, v_n, new_base_n, new_m_n, new_v_n in _tiles(mean_N, *before, *after):
        # m = beta1 * m + (1 - beta1) * g
        np.multiply(m_n, beta1, out=new_m_n)
        np.multiply(g_n, one_minus_beta1, out=temp_n)
        np.add(new_m_n, temp_n, out=new_m_n)

        # v = beta2 * v + ((1 - beta2) * g) * g
        np.multiply(v_n, beta2, out=new_v_n)
        np.multiply(g_n, one_minus_beta2, out=temp_n)
        np.multiply(temp_n, g_n, out=temp_n)
        np.add(new_v_n, temp_n, out=new_v_n)

        # base = decay_factor * base - step_size * (m / (sqrt(v) / root_correction2 + eps))
        np.sqrt(new_v_n, out=temp_n)
        np.divide(temp_n, root_correction2, out=temp_n)
        np.add(temp_n, eps, out=temp_n)
        np.divide(new_m_n, temp_n, out=step_n)
        np.multiply(step_n, step_size, out=step_n)
        np.multiply(base_n, decay_factor, out=temp_n)
        np.subtract(temp_n, step_n, out=new_base_n)
    return [checksum(vector_N) for vector_N in after]


def dequantised(mean_N: Mean) -> Vector:
    """Return the values of a mean, which are a new array only if it is quantised."""
    if not isinstance(mean_N, Quantised):
        return mean_N
    values_N = np.empty(mean_N.codes_N.size, np.float32)
    kernels.dequantise(mean_N.codes_N, mean_N.block, mean_N.bits_K, 1.0, values_N)
    return values_N


def _tiles(mean_N: Mean, *vectors: StateVector) -> Iterator[Vectors]:
    """Yield for each tile its slice of the mean, two scratch buffers, and its slice of each of `vectors`."""
    mean_N = dequantised(mean_N)
    assert (mean_N.dtype, mean_N.shape) == (np.float32, vectors[0].shape), (mean_N.dtype, mean_N.shape)

    scratch_2n = np.empty((2, min(mean_N.size, _TILE_ELEMENTS)), np.float32)
    for start in range(0, mean_N.size, _TILE_ELEMENTS):
        tile = slice(start, start + _TILE_ELEMENTS)
        g_n = mean_N[tile]
        vector_tiles = [vector_N[tile] for vector_N in vectors]
        yield (g_n, scratch_2n[0, : g_n.size], scratch_2n[1, : g_n.size], *vector_tiles)
