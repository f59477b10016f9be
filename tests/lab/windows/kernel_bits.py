"""Prints digests of what the compiled kernels compute from fixed inputs, as JSON. It runs on both systems."""

import hashlib
import json
import sys

import numpy as np

from swarm.vector import _outer
from swarm.vector.codec import make_codec

SIZES = (1, 1003, 2**18)
"""The odd sizes reach the loops that finish what vector instructions leave over."""


def digest(*buffers: object) -> str:
    return hashlib.sha256(b"".join(map(bytes, buffers))).hexdigest()


def compute(size: int) -> dict[str, str]:
    # Sums of integers are the same everywhere, unlike a normal distribution, which needs the system's logarithm.
    integers = np.random.default_rng(1).integers(-(2**20), 2**20, (4, size))
    values = (integers.sum(0) / 2**24).astype(np.float32)
    values[1::100] *= 1e-38  # subnormal numbers

    digests = {}
    residual, decoded = np.zeros((2, size), np.float32)
    for name in ("int8", "int4", "int2"):
        codec = make_codec(name, 128)
        encoded = bytes(codec.encode(values, residual))
        codec.decode_into(encoded, decoded)
        digests[f"{name} encode"] = digest(encoded, residual.data)
        digests[f"{name} decode"] = digest(decoded.data)

    before = (values[::-1].copy(), np.roll(values, 7), np.abs(values))
    after = np.zeros((3, size), np.float32)
    _outer.nesterov(values, before[:2], tuple(after[:2]), np.float32([0.7, 0.9, 0.9]))
    digests["nesterov"] = digest(after.data)
    _outer.adamw(values, before, tuple(after), np.float32([0.9, 0.1, 0.95, 0.05, 0.3, 1e-8, 0.01, 0.99]))
    digests["adamw"] = digest(after.data)
    return digests


def all_digests() -> dict[str, str]:
    digests = {f"{name} of {size}": value for size in SIZES for name, value in compute(size).items()}
    assert {"swarm.vector._kernels", "swarm.vector._few_bits"} <= sys.modules.keys(), "a fallback was used"
    return digests


if __name__ == "__main__":
    print(json.dumps(all_digests()))
