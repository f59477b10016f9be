"""Runs a plug-in on fixed inputs, checks what the protocol relies on, and returns a digest of all its outputs.

Charters pin these digests, so the inputs and their order must never change. The inputs come from BLAKE3 and exact
arithmetic, which makes them the same on every machine and with every version of numpy.

Shapes: N values, K blocks, B elements of a block, Q bytes of an encoded block.
"""

import math

import numpy as np
from blake3 import blake3

from swarm.errors import PluginError
from swarm.vector.grid import Vector, is_encodable, sum_of_squares
from swarm.vector.plugins import CodecPlugin, OuterPlugin, calling_plugin

_MIN_ELEMENTS = 8192
_SCALES = (1.0, 2.0**-10, 2.0**-30)
_TERMS = 12
"""The sum of twelve uniform numbers is nearly Gaussian, and has the variance 1."""
_OUTER_STEPS = 4
_ARBITRARY_BLOCKS = 64


def codec_digest(codec: CodecPlugin) -> str:
    """Test a codec, and return the hex digest of its encodings and their decoded values.

    Raises:
        PluginError: The codec fails, or breaks a limit that it declares.
    """
    elements = max(_MIN_ELEMENTS, 4 * codec.block_elements) + 1  # The last block is short.
    typical = [_gaussian(f"codec {index}", elements) * np.float32(scale) for index, scale in enumerate(_SCALES)]
    sparse_N = np.where(np.abs(typical[0]) > 2, typical[0], np.float32(0))
    zeros_N = np.zeros(elements, np.float32)

    digest = blake3()
    for values_N in (*typical, sparse_N, zeros_N):
        data = codec.encode(values_N)
        decoded_N = codec.decode(data, elements)
        digest.update(data + decoded_N.astype("<f4").tobytes())
        # For zeros this demands zeros, which an owner sends when no update counts.
        if _norm(decoded_N) > codec.max_norm_growth * _norm(values_N):
            raise _limit_error(codec, "lengthens a vector by more than its max_norm_growth", codec.max_norm_growth)

    for values_N in typical:
        error_N = np.empty_like(values_N)
        codec.encode(values_N, error_N)
        error_share = _norm(error_N) / _norm(values_N)
        if error_share > codec.max_error_share:
            problem = f"loses {error_share:.2f} of a Gaussian vector, which is more than its max_error_share"
            raise _limit_error(codec, problem, codec.max_error_share)

    # Peers must also agree on bytes that no encoder writes, and these must not stop them.
    for index in range(_ARBITRARY_BLOCKS):
        data_Q = np.frombuffer(_random_bytes(f"block {index}", codec.block_bytes), np.uint8)
        with calling_plugin(codec.name):
            values_B = codec.decode_blocks(data_Q.reshape(1, -1).copy()).reshape(-1)
        digest.update(values_B.astype("<f4").tobytes() if is_encodable(values_B) else b"refused")
    return digest.hexdigest()


def outer_digest(optimizer: OuterPlugin) -> str:
    """Take a few steps with an outer optimizer, and return the hex digest of its base and state after each.

    Raises:
        PluginError: The optimizer fails.
    """
    base_N = _gaussian("base", _MIN_ELEMENTS + 1)
    state_VN = optimizer.zero_state(base_N.size)
    # A chunk to which nobody has contributed has a mean of zeros, even in the first step.
    scales = (0.0, *_SCALES, *(_SCALES[1],) * _OUTER_STEPS)

    digest = blake3()
    for step, scale in enumerate(scales, start=1):
        mean_N = _gaussian(f"mean {step}", base_N.size) * np.float32(scale)
        optimizer.step(base_N, state_VN, mean_N, step)
        for vector_N in (base_N, *state_VN):
            digest.update(vector_N.astype("<f4").tobytes())
    return digest.hexdigest()


def _random_bytes(label: str, size_bytes: int) -> bytes:
    return blake3(label.encode()).digest(length=size_bytes)


def _gaussian(label: str, elements: int) -> Vector:
    terms = np.frombuffer(_random_bytes(label, 2 * _TERMS * elements), "<i2").reshape(elements, _TERMS)
    return terms.sum(axis=1, dtype=np.int32).astype(np.float32) / np.float32(2**16)


def _norm(values_N: Vector) -> float:
    return math.sqrt(sum_of_squares(values_N))


def _limit_error(codec: CodecPlugin, problem: str, limit: float) -> PluginError:
    return PluginError(f"the plug-in {codec.name} {problem} of {limit:g}: correct the codec or that limit")
