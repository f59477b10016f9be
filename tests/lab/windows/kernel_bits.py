"""Prints digests of what the compiled kernels compute from fixed inputs, as JSON. It runs on both systems.

With the argument `baseline`, it uses the Windows wheel's build for processors without AVX2.
"""

import hashlib
import json
import sys
from importlib.util import module_from_spec, spec_from_file_location

import numpy as np

from swarm.vector import _few_bits, _kernels, _outer
from swarm.vector.codec import make_codec
from swarm.vector.few_bits import few_bits
from swarm.vector.kernels import kernels

BLOCK = 128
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
    for name in ("int8", "int4", "int3", "int2"):
        codec = make_codec(name, BLOCK)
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
    return digests | sum_codes(values) | sum_securely(values)


def sum_codes(values: np.ndarray) -> dict[str, str]:
    """Run the loops with which peers average int8 codes, and check each other's means."""
    blocks = -(-values.size // BLOCK)
    scales = np.zeros(blocks, np.uint16)
    codes = np.zeros(values.size, np.int8)
    _kernels.encode(values, BLOCK, 127, scales, codes, None)

    total = values.copy()
    means = np.zeros(blocks, np.float64)
    _kernels.mean_squares_of_codes(codes, BLOCK, scales, BLOCK, means)
    sums = [
        _kernels.accumulate(codes, BLOCK, scales, 0.3, total),
        _kernels.squares(codes, BLOCK, scales),
        _kernels.inner_product(codes, BLOCK, scales, values),
        _kernels.squared_norm(values),
        _kernels.checksum(values),
    ]
    return {"sums": digest(total.data, means.data, np.float64(sums).data)}


def sum_securely(values: np.ndarray) -> dict[str, str]:
    """Run the loops of secure sums, in one byte and in two."""
    chance = np.random.default_rng(2)
    blocks = -(-values.size // BLOCK)
    means = np.zeros(blocks, np.float64)
    _kernels.mean_squares(values, BLOCK, means)
    steps = np.float32(np.sqrt(means) / 5)
    lost, decoded = np.zeros((2, values.size), np.float32)

    keystreams = chance.integers(0, 2**8, (4, values.size), np.uint8)
    part = np.zeros(values.size, np.uint8)
    lost_scales = np.zeros(blocks, np.uint16)
    lost_codes = np.zeros(values.size, np.int8)
    _kernels.round_and_mask(values, BLOCK, steps, 15, keystreams, 2, part, lost_scales, lost_codes)
    _kernels.decode_sum(part, BLOCK, steps, 45, decoded)
    in_one_byte = digest(means.data, part.data, lost_scales.data, lost_codes.data, decoded.data)

    noise = chance.integers(0, 2**16, values.size, np.uint16)
    codes = np.zeros(values.size, np.uint16)
    _kernels.round_randomly(values, BLOCK, steps, 1000, noise, codes, lost)
    _kernels.decode_sum(codes, BLOCK, steps, 1000, decoded)
    in_two_bytes = digest(codes.data, lost.data, decoded.data)
    return {"secure sum in one byte": in_one_byte, "secure sum in two bytes": in_two_bytes}


def all_digests() -> dict[str, str]:
    assert (kernels, few_bits) == (_kernels, _few_bits), "the codecs use a fallback"
    return {f"{name} of {size}": value for size in SIZES for name, value in compute(size).items()}


def use_baseline() -> None:
    """Replace the modules' functions with those behind their second entry point."""
    for module in (_kernels, _few_bits, _outer):
        baseline = module_from_spec(spec_from_file_location(f"{module.__name__}_baseline", module.__file__))
        vars(module).update({name: value for name, value in vars(baseline).items() if callable(value)})


if __name__ == "__main__":
    if sys.argv[1:] == ["baseline"]:
        use_baseline()
    print(json.dumps(all_digests()))
