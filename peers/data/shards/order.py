"""Shuffles the numbers below n without storing them, by a permutation that is computed from a key.

Four rounds of a Feistel network permute all numbers with a certain even number of bits. A result of n or more is
permuted again until it falls below n, which is known as cycle walking. The permutation mixes well, but is not secure.
"""

import numpy as np
from numpy.typing import NDArray

_ROUNDS = 4
_MIX = np.uint64(0x9E3779B97F4A7C15)
_MIX_AGAIN = np.uint64(0xD6E8FEB86659FD93)
_SHIFT = np.uint64(32)


def permute(numbers_N: NDArray[np.int64], count: int, key: int) -> NDArray[np.int64]:
    """Return where the permutation of 0 to `count` - 1 with this key sends each of the numbers."""
    bits = max(count - 1, 1).bit_length()
    half_bits = np.uint64((bits + 1) // 2)
    half_mask = np.uint64((1 << int(half_bits)) - 1)

    result_N = numbers_N.astype(np.uint64)
    is_pending_N = np.ones(len(result_N), bool)
    while is_pending_N.any():
        left = result_N[is_pending_N] >> half_bits
        right = result_N[is_pending_N] & half_mask
        for round_index in range(_ROUNDS):
            left ^= _mix(right, key + round_index) & half_mask
            left, right = right, left
        result_N[is_pending_N] = (left << half_bits) | right
        is_pending_N = result_N >= np.uint64(count)
    return result_N.astype(np.int64)


def _mix(values: NDArray[np.uint64], key: int) -> NDArray[np.uint64]:
    """Hash each value with the key. This is the Feistel network's round function."""
    values = (values + np.uint64(key % 2**64)) * _MIX  # wraps around on purpose
    values = (values ^ (values >> _SHIFT)) * _MIX_AGAIN
    return values ^ (values >> _SHIFT)
