"""Generates random numbers that nobody can predict, from a ChaCha20 keystream with keys from the operating system.

Both halves of DP-SGD need them. An attacker who guessed the noise could subtract it, and one who guessed the drawn
examples would undo the amplification by sampling. So neither comes from `--seed`, nor from torch's or numpy's
generators, whose state a few hundred outputs give away. Keys are replaced after `REKEY_BYTES`, and are never stored.

    words      uniform 64-bit integers
    normals    Box-Muller in float64 from 53-bit uniforms: exact up to rounding, and never beyond 8.6 standard
               deviations (the true tail there has probability 1e-17)

The noise has no proof at the level of floating-point numbers. Textbook Gaussian noise in floating point is distorted in
its last bits, enough to tell neighbouring data apart from an exact output (Mironov, CCS 2012). `add_noise` therefore
rounds its result to a grid of 2**-20 standard deviations, far coarser than those bits. Every point of the grid stands
for about 2**30 noise values. The rounding removes the known attack, but is no discrete sampler with a proof.
"""

import os
from collections.abc import Callable

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from numpy.typing import NDArray

KEY_BYTES = 32
NONCE_BYTES = 12
_COUNTER_AT_0 = bytes(4)
"""ChaCha20 counts blocks in the first 4 of 16 bytes. A keystream that started near their end would run out."""
REKEY_BYTES = 2**30
_WORD_BYTES = 8
_BLOCK = 65_536
"""The numbers that are generated at a time. They fit into the processor's cache."""
_GRID = 2.0**-20
"""The step of the rounding grid, in standard deviations."""


class Keystream:
    """An endless stream of cryptographically secure random numbers."""

    def __init__(self, entropy: Callable[[int], bytes] = os.urandom) -> None:
        """`entropy(n)` returns n random bytes, which come from the operating system except in tests."""
        self._entropy = entropy
        self._bytes_until_rekey = 0

    def words(self, count: int) -> NDArray[np.uint64]:
        """Return `count` uniform 64-bit integers."""
        values = np.empty(count, np.uint64)
        for begin in range(0, count, _BLOCK):
            end = min(begin + _BLOCK, count)
            values[begin:end] = self._next_words(end - begin)
        return values

    def normals(self, count: int) -> NDArray[np.float64]:
        """Return `count` standard normal numbers."""
        values = np.empty(count, np.float64)
        for begin in range(0, count, _BLOCK):
            end = min(begin + _BLOCK, count)
            pairs = (end - begin + 1) // 2
            uniform = (self._next_words(2 * pairs) >> np.uint64(11)).astype(np.float64) * 2.0**-53
            radius = np.sqrt(-2 * np.log1p(-uniform[:pairs]))  # the logarithm of 1 - uniform, which is never 0
            angle = 2 * np.pi * uniform[pairs:]
            block = np.concatenate((radius * np.cos(angle), radius * np.sin(angle)))
            values[begin:end] = block[: end - begin]
        return values

    def add_noise(self, sum_N: NDArray[np.float32], deviation: float) -> NDArray[np.float32]:
        """Return a sum plus independent Gaussian noise of this standard deviation, rounded to the grid, as float32."""
        noisy_N = self.normals(sum_N.size)
        noisy_N *= deviation
        noisy_N += sum_N

        grid = deviation * _GRID
        noisy_N /= grid
        np.rint(noisy_N, out=noisy_N)
        noisy_N *= grid
        return noisy_N.astype(np.float32)

    def _next_words(self, count: int) -> NDArray[np.uint64]:
        """Return the keystream's next words, at most a block of them, and change the key first if it is used up."""
        size_bytes = _WORD_BYTES * count
        if self._bytes_until_rekey < size_bytes:
            self._bytes_until_rekey = REKEY_BYTES
            cipher = algorithms.ChaCha20(self._entropy(KEY_BYTES), _COUNTER_AT_0 + self._entropy(NONCE_BYTES))
            self._encryptor = Cipher(cipher, mode=None).encryptor()

        self._bytes_until_rekey -= size_bytes
        return np.frombuffer(self._encryptor.update(bytes(size_bytes)), np.uint64)  # encrypted zeros are the keystream
