"""Codecs turn a slice of a vector into bytes and back: their interface, and the choice by the charter's name.

A codec is pure arithmetic on one slice. The codecs are in `floats.py`, `blocks.py` (`int8`, `int4`) and `topped.py`.
Bytes to decode come from other peers, so every method checks them first, unless told that this process already did.

Codecs without blocks own scratch memory: use one instance per thread.
"""

from typing import Protocol

from swarm.vector.blocks import Int4Block, Int8Block
from swarm.vector.floats import Bfloat16Codec, Float32Codec
from swarm.vector.grid import Buffer, Vector
from swarm.vector.topped import Int2Block, Int3Block

Encoded = bytes | memoryview
"""The result of `encode`: memory of its own, which nobody writes to."""


class Codec(Protocol):
    """Turns slices into bytes and back. An instance belongs to one thread."""

    @property
    def name(self) -> str:
        """The codec's name in the charter."""
        ...

    def encoded_bytes(self, elements: int) -> int:
        """Exact size of `elements` encoded values."""
        ...

    def encode(self, values_N: Vector, lost_N: Vector | None = None) -> Encoded:
        """The bytes of a slice; ValueError for NaN, infinity or a magnitude above `MAX_MAGNITUDE`.

        `lost_N` receives the encoding error: exactly `values_N - decode(bytes)`. It has the same shape as `values_N`
        and shares no memory with it. After a ValueError `lost_N` may hold anything.
        """
        ...

    def check(self, data: Buffer, elements: int) -> None:
        """Raises ProtocolError unless `data` is a well-formed encoding of `elements` finite values."""
        ...

    def is_within(self, data: Buffer, elements: int, max_rms: float) -> bool:
        """Whether the root mean square of the decoded values is at most `max_rms`. The bytes were checked."""
        ...

    def decode(self, data: Buffer, elements: int) -> Vector:
        """The values as a new array of shape (elements,). Raises ProtocolError as `check` does."""
        ...

    def decode_into(self, data: Buffer, out_N: Vector, is_checked: bool = False) -> None:
        """As `decode`, into `out_N`, which is untouched if the check fails.

        `is_checked` skips the check, for bytes that this process has made, or has checked against this size.
        """
        ...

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
        ...


def make_codec(name: str, block_elements: int) -> Codec:
    """The codec the charter names: `float32`, `bfloat16` (these have no blocks), `int8`, `int4`, `int3` or `int2`.

    Raises:
        ValueError: an unknown name, or a block size that the codec does not support.
    """
    match name:
        case "float32":
            return Float32Codec()
        case "bfloat16":
            return Bfloat16Codec()
        case "int8":
            return Int8Block(block_elements)
        case "int4":
            return Int4Block(block_elements)
        case "int3":
            return Int3Block(block_elements)
        case "int2":
            return Int2Block(block_elements)
        case _:
            raise ValueError(f"no codec is called {name!r}; choose float32, bfloat16, int8, int4, int3 or int2")
