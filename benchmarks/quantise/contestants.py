"""The contestants of `tapestry bench quantise`: their protocol, our own codecs, and loaders for the others.

A contestant encodes a chunk and decodes it again. Each is loaded by itself, so that a missing library costs the others
nothing.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol, TypeVar

import numpy as np

from swarm.charter.manifest import BLOCK_ELEMENTS, Reduce
from swarm.vector.codec import make_codec
from swarm.vector.grid import Vector

Encoded = TypeVar("Encoded")
CHUNK_ELEMENTS = Reduce().chunk_elements


class Contestant(Protocol[Encoded]):
    """A codec under test; the type parameter is its encoding of one chunk."""

    def quantise(self, values_N: Vector) -> Encoded: ...

    def dequantise(self, encoded: Encoded, elements: int) -> Vector:
        """The values (elements,); the next call may overwrite them."""
        ...

    def encoded_bytes(self, encoded: Encoded) -> int:
        """Bytes to send, without any message around them."""
        ...


@dataclass(frozen=True, slots=True)
class Entry:
    """A contestant that is not loaded yet."""

    codec: str
    load: Callable[[], Contestant[Any]]


class OurCodec:
    """A codec that a charter can name. Decoding includes the check that bytes from other peers go through."""

    def __init__(self, name: str, block_elements: int) -> None:
        self._codec = make_codec(name, block_elements)
        self._out_N = np.empty(CHUNK_ELEMENTS, np.float32)

    def quantise(self, values_N: Vector) -> bytes:
        return self._codec.encode(values_N)

    def dequantise(self, encoded: bytes, elements: int) -> Vector:
        self._codec.decode_into(encoded, self._out_N[:elements])
        return self._out_N[:elements]

    def encoded_bytes(self, encoded: bytes) -> int:
        return len(encoded)


def entries() -> tuple[Entry, ...]:
    """All contestants, ours first."""
    return (
        Entry("float32", lambda: OurCodec("float32", Reduce().block_elements)),
        Entry("bfloat16", lambda: OurCodec("bfloat16", Reduce().block_elements)),
        Entry("int8", lambda: OurCodec("int8", Reduce().block_elements)),
        Entry("int4", lambda: OurCodec("int4", BLOCK_ELEMENTS["int4"])),
        Entry("int3", lambda: OurCodec("int3", BLOCK_ELEMENTS["int3"])),
        Entry("int2", lambda: OurCodec("int2", BLOCK_ELEMENTS["int2"])),
        *(Entry(f"hivemind {kind}", partial(_hivemind, kind)) for kind in ("uniform", "quantile", "blockwise")),
        Entry("bitsandbytes", _bitsandbytes),
    )


def _hivemind(kind: str) -> Contestant[Any]:
    from benchmarks.quantise.hivemind_codec import HivemindCodec

    return HivemindCodec(kind)


def _bitsandbytes() -> Contestant[Any]:
    from benchmarks.quantise.bitsandbytes_codec import BitsandbytesCodec

    return BitsandbytesCodec()
