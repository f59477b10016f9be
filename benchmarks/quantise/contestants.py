"""The contestants of `tapestry bench quantise`: our own codecs, and those of hivemind and bitsandbytes.

A contestant encodes a chunk and decodes it again. Each has its own loader, so that the others can still be measured if
one library is missing.
"""

import os
import warnings
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Protocol

import numpy as np
import torch

from swarm.charter.manifest import Reduce
from swarm.vector.codec import BLOCK_ELEMENTS, make_codec
from swarm.vector.codec_base import Encoded
from swarm.vector.grid import Vector

CHUNK_ELEMENTS = Reduce().chunk_elements


class Contestant(Protocol):
    """A codec under test, which encodes a chunk in a type of its own."""

    def quantise(self, values_N: Vector) -> Any: ...

    def dequantise(self, encoded: Any, elements: int) -> Vector:
        """Decode a chunk of `elements` values. The next call may overwrite the result."""
        ...

    def encoded_bytes(self, encoded: Any) -> int:
        """Return the size of the encoded chunk, without any message around it."""
        ...


Entries = Mapping[str, Callable[[], Contestant]]
"""The loader of each contestant, by its name."""


class OurCodec:
    """A codec that a charter can name. Decoding includes the validation that bytes from other peers undergo."""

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
    """One of hivemind's 8-bit codecs, called through its own `compress` and `extract`."""

    def __init__(self, name: str) -> None:
        os.environ["QUANTIZATION_THREADS"] = "1"  # as for every contestant; hivemind reads it at import
        import benchmarks.hivemind_patches  # noqa: F401  # pyright: ignore[reportUnusedImport]

        # isort: split
        from hivemind import compression

        self._codec = getattr(compression, name)()
        self._info_of = compression.CompressionInfo.from_tensor
        # Two of these codecs use torch's deprecated quantisation calls.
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
    """Return the loaders of all contestants, ours first."""
    default_block = Reduce().block_elements
    return {
        **{name: partial(OurCodec, name, default_block) for name in ("float32", "bfloat16", "int8")},
        **{name: partial(OurCodec, name, BLOCK_ELEMENTS[name]) for name in ("int4", "int3", "int2")},
        "hivemind uniform": partial(HivemindCodec, "Uniform8BitQuantization"),
        "hivemind quantile": partial(HivemindCodec, "Quantile8BitQuantization"),
        "hivemind blockwise": partial(HivemindCodec, "BlockwiseQuantization"),
        "bitsandbytes": BitsandbytesCodec,
    }
