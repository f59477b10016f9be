"""A random order of n things that takes no memory: a permutation that follows from a key.

Four rounds of a Feistel network permute the numbers with an even number of bits. Results outside of n are permuted
again until they fall inside. The permutation mixes well, but is no encryption.
"""

import numpy as np
from numpy.typing import NDArray

_ROUNDS = 4
_MIX = np.uint64(0x9E3779B97F4A7C15)
_MIX_AGAIN = np.uint64(0xD6E8FEB86659FD93)
_SHIFT = np.uint64(32)


def permute(numbers_N: NDArray[np.int64], count: int, key: int) -> NDArray[np.int64]:
    """The place of each number in the order of 0 to count - 1. Different numbers have different places."""
    half = np.uint64(max(1, (max(count - 1, 1).bit_length() + 1) // 2))
    mask = np.uint64((1 << int(half)) - 1)
    found_N = numbers_N.astype(np.uint64)
    is_outside_N = np.ones(len(found_N), bool)
    while is_outside_N.any():
        left, right = found_N[is_outside_N] >> half, found_N[is_outside_N] & mask
        for turn in range(_ROUNDS):
            left, right = right, left ^ (_mixed(right, key + turn) & mask)
        found_N[is_outside_N] = (left << half) | right
        is_outside_N = found_N >= np.uint64(count)
    return found_N.astype(np.int64)


def _mixed(values: NDArray[np.uint64], key: int) -> NDArray[np.uint64]:
    values = (values + np.uint64(key % 2**64)) * _MIX  # wraps around on purpose
    values = (values ^ (values >> _SHIFT)) * _MIX_AGAIN
    return values ^ (values >> _SHIFT)
