"""The base class of all codecs, which turn a slice of a vector into bytes and back by pure arithmetic.

Bytes to decode come from other peers, so every method checks them first, unless told that this process already did.
"""

from abc import ABC, abstractmethod

import numpy as np

from swarm.vector.grid import Buffer, Vector

Encoded = bytes | memoryview
"""The result of `encode`: memory of its own, which nobody writes to."""


class Codec(ABC):
    """An instance has no state, so threads may share it."""

    name: str
    """The codec's name in the charter."""

    @abstractmethod
    def encoded_bytes(self, elements: int) -> int:
        """Exact size of `elements` encoded values."""

    @abstractmethod
    def encode(self, values_N: Vector, lost_N: Vector | None = None) -> Encoded:
        """The bytes of a slice; ValueError for NaN, infinity or a magnitude above `MAX_MAGNITUDE`.

        `lost_N` receives the encoding error: exactly `values_N - decode(bytes)`. It has the same shape as `values_N`
        and shares no memory with it. After a ValueError `lost_N` may hold anything.
        """

    @abstractmethod
    def check(self, data: Buffer, elements: int) -> None:
        """Raises ProtocolError unless `data` is a well-formed encoding of `elements` finite values."""

    @abstractmethod
    def is_within(self, data: Buffer, elements: int, max_rms: float) -> bool:
        """Whether the root mean square of the decoded values is at most `max_rms`. The bytes were checked."""

    def decode(self, data: Buffer, elements: int) -> Vector:
        """The values as a new array of shape (elements,). Raises ProtocolError as `check` does."""
        self.decode_into(data, out_N := np.empty(elements, np.float32))
        return out_N

    def decode_into(self, data: Buffer, out_N: Vector, is_checked: bool = False) -> None:
        """As `decode`, into `out_N`, which is untouched if the check fails.

        `is_checked` skips the check, for bytes that this process has made, or has checked against this size.
        """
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
        """sum_N += weight * decoded, in place. Checks first; `sum_N` is untouched if the check fails.

        `is_first` overwrites `sum_N` instead of adding to it. `is_checked` is as in `decode_into`.
        """
        assert sum_N.size == elements, (sum_N.size, elements)
        if not is_checked:
            self.check(data, elements)
        self._accumulate(data, weight, sum_N, is_first)

    @abstractmethod
    def _accumulate(self, data: Buffer, weight: float, sum_N: Vector, is_first: bool) -> None:
        """The same for bytes that were checked."""
