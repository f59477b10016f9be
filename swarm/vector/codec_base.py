"""Defines the interface of all codecs, which turn a slice of a vector into bytes and back.

The bytes to decode come from other peers, so every decoding method validates them first. A caller may skip this with
`is_checked`, but only for bytes that this process has produced itself, or has already checked against the same size.
"""

from abc import ABC, abstractmethod
from typing import Literal

import numpy as np

from swarm.vector.codec_names import CodecName
from swarm.vector.grid import Buffer, Vector, sum_of_squares
from swarm.vector.threads import scratch

Encoded = bytes | memoryview
"""The result of `encode`. It owns its memory, which is never written again, so it may be kept and sent at any time."""


class Codec(ABC):
    """A format for float32 values on the wire. An instance has no mutable state, so threads may share it.

    The class declares everything that the protocol needs to know about the format. Peers refuse each other's messages
    by these limits, so the values of a released codec must never change.
    """

    name: str
    """The codec's name in the charter."""
    usual_block_elements: int | None = None
    """The block size that new runs and all results use, or None for a codec without blocks."""
    block_sizes: tuple[int, ...] = ()
    """The only block sizes that the codec supports. If it is empty, any size works."""
    result_codec: Literal["", CodecName] = ""
    """The finer codec that new runs use for results, if this one is too coarse for them.

    The rounding errors of the updates nearly cancel in the mean, but nothing reduces the error of the result.
    """
    max_norm_growth: float = 1.05
    """The factor by which encoding may lengthen a vector."""
    max_error_share: float = 0.05
    """The longest quantisation error that may be carried into a later mean, as a share of that mean's length."""

    @abstractmethod
    def encoded_bytes(self, elements: int) -> int:
        """Return the exact size of the encoding of this many values."""

    @abstractmethod
    def encode(self, values_N: Vector, lost_N: Vector | None = None) -> Encoded:
        """Encode some values.

        Args:
            values_N: The values to encode.
            lost_N: If given, it receives the quantisation error, which is exactly `values_N - decode(result)`. It must
                have the same shape as `values_N`, and share no memory with it.

        Raises:
            ValueError: A value is NaN, or its magnitude exceeds `MAX_MAGNITUDE`. `lost_N` may then hold anything.
        """

    @abstractmethod
    def check(self, data: Buffer, elements: int) -> None:
        """Check that `data` is a well-formed encoding of this many finite values, and raise ProtocolError otherwise."""

    @abstractmethod
    def is_within(self, data: Buffer, elements: int, max_rms: float) -> bool:
        """Return whether the root mean square of the values in already checked bytes is at most `max_rms`."""

    def decode(self, data: Buffer, elements: int) -> Vector:
        """Return the decoded values as a new array. Malformed bytes raise ProtocolError."""
        out_N = np.empty(elements, np.float32)
        self.decode_into(data, out_N)
        return out_N

    def decode_into(self, data: Buffer, out_N: Vector, is_checked: bool = False) -> None:
        """Write the decoded values to `out_N`. Malformed bytes raise ProtocolError, and leave `out_N` untouched."""
        self.accumulate(data, out_N.size, 1.0, out_N, is_first=True, is_checked=is_checked)

    def accumulate(
        self,
        data: Buffer,
        elements: int,
        weight: float,
        sum_N: Vector,
        is_first: bool = False,
        is_checked: bool = False,
    ) -> None:
        """Add `weight` times the decoded values to `sum_N`, or with `is_first`, overwrite `sum_N` with them.

        Raises:
            ProtocolError: The bytes are malformed. `sum_N` is untouched.
        """
        assert sum_N.size == elements, (sum_N.size, elements)
        if not is_checked:
            self.check(data, elements)
        self._accumulate(data, weight, sum_N, is_first)

    # --- measuring already checked bytes, which a codec may be able to do without decoding them -----------------------

    def inner_product(self, data: Buffer, values_N: Vector) -> float:
        """Return the inner product of the encoded values with others, which must not be in the scratch buffer."""
        return float(np.dot(self._decode_to_scratch(data, values_N.size), values_N))

    def squares_and_sample(self, data: Buffer, elements: int, stride: int) -> tuple[float, Vector]:
        """Return the sum of the encoded values' squares, and every `stride`-th value."""
        values_N = self._decode_to_scratch(data, elements)
        return sum_of_squares(values_N), values_N[::stride].copy()

    def _decode_to_scratch(self, data: Buffer, elements: int) -> Vector:
        values_N = scratch(elements)
        self.decode_into(data, values_N, is_checked=True)
        return values_N

    @abstractmethod
    def _accumulate(self, data: Buffer, weight: float, sum_N: Vector, is_first: bool) -> None:
        """Implement `accumulate` for bytes that have been checked."""
