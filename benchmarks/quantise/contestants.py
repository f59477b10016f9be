"""The contestants of `tapestry bench quantise`: our own codecs, and those of hivemind and bitsandbytes.

A contestant encodes a chunk and decodes it again. Each is loaded by itself, so that a missing library costs the others
nothing.
"""

import os
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Protocol

import numpy as np
import torch

from swarm.charter.manifest import BLOCK_ELEMENTS, Reduce
from swarm.vector.codec import make_codec
from swarm.vector.codec_base import Encoded
from swarm.vector.grid import Vector

CHUNK_ELEMENTS = Reduce().chunk_elements


class Contestant(Protocol):
    """A codec under test, which encodes a chunk in a type of its own."""

    def quantise(self, values_N: Vector) -> Any: ...

    def dequantise(self, encoded: Any, elements: int) -> Vector:
        """The values (elements,); the next call may overwrite them."""
        ...

    def encoded_bytes(self, encoded: Any) -> int:
        """Bytes to send, without any message around them."""
        ...


Entries = Mapping[str, Callable[[], Contestant]]
"""The loader of each contestant, by its name."""


class OurCodec:
    """A codec that a charter can name. Decoding includes the check that bytes from other peers go through."""

    def __init__(self, name: str, block_elements: int) -> None:
        self._codec = make_codec(name, block_elements)
        self._out_N = np.empty(CHUNK_ELEMENTS, np.float32)

    def quantise(self, values_N: Vector) -> Encoded:
        return self._codec.encode(values_N)

    def dequantise(self, encoded: Encoded, elements: int) -> Vector:
        self._codec.decode_into(encoded, self._out_N[:elements])
        return self._out_N[:elements]

    def encoded_bytes(self, encoded: Encoded) -> int:
        return len(encoded)


class HivemindCodec:
    """One of hivemind's 8-bit codecs, by its own `compress` and `extract`."""

    def __init__(self, name: str) -> None:
        os.environ["QUANTIZATION_THREADS"] = "1"  # as for every contestant; hivemind reads it at import
        from hivemind import compression

        self._codec, self._info_of = getattr(compression, name)(), compression.CompressionInfo.from_tensor
        # two of them use torch's old quantisation calls
        warnings.filterwarnings("ignore", message=".*quantize_per_tensor", category=UserWarning)

    def quantise(self, values_N: Vector) -> Any:
        values = torch.from_numpy(values_N)
        return self._codec.compress(values, self._info_of(values))

    def dequantise(self, encoded: Any, elements: int) -> Vector:
        return self._codec.extract(encoded).numpy()[:elements]

    def encoded_bytes(self, encoded: Any) -> int:
        return len(encoded.buffer)


class BitsandbytesCodec:
    """bitsandbytes' blockwise 8-bit codec with its defaults. Its code table is a constant, and would not be sent."""

    def __init__(self) -> None:
        from bitsandbytes import functional

        self._library = functional

    def quantise(self, values_N: Vector) -> Any:
        return self._library.quantize_blockwise(torch.from_numpy(values_N))

    def dequantise(self, encoded: Any, elements: int) -> Vector:
        return self._library.dequantize_blockwise(*encoded).numpy()[:elements]

    def encoded_bytes(self, encoded: Any) -> int:
        codes, state = encoded
        return codes.nbytes + state.absmax.nbytes


def entries() -> Entries:
    """All contestants, ours first."""
    usual = Reduce().block_elements
    return {
        **{name: partial(OurCodec, name, usual) for name in ("float32", "bfloat16", "int8")},
        **{name: partial(OurCodec, name, BLOCK_ELEMENTS[name]) for name in ("int4", "int3", "int2")},
        "hivemind uniform": partial(HivemindCodec, "Uniform8BitQuantization"),
        "hivemind quantile": partial(HivemindCodec, "Quantile8BitQuantization"),
        "hivemind blockwise": partial(HivemindCodec, "BlockwiseQuantization"),
        "bitsandbytes": BitsandbytesCodec,
    }
