"""Sample vectors for the tests of this folder, and the bit patterns of bfloat16."""

import math

import numpy as np

from swarm.vector.grid import Vector

BFLOAT16_ONE = 0x3F80
BFLOAT16_INFINITY = 0x7F80


def gaussian(elements: int, seed: int = 0) -> Vector:
    return np.random.default_rng(seed).standard_normal(elements).astype(np.float32)


def floats_from_bits(*bits: int) -> Vector:
    return np.array(bits, np.uint32).view(np.float32)


def bfloat16_bits(value: float) -> int:
    """Return the upper half of a float32, which is the bfloat16 next to it towards zero."""
    return int(np.float32(value).view(np.uint32)) >> 16


def nearest_bfloat16(value: float) -> float:
    """Round by comparing the two neighbouring bfloat16 values, independently of how the codecs do it."""
    magnitude = abs(float(value))
    bits = bfloat16_bits(magnitude)
    neighbours = floats_from_bits(bits << 16, (bits + 1) << 16).tolist()
    return math.copysign(min(neighbours, key=lambda neighbour: abs(neighbour - magnitude)), value)


def count_blocks(elements: int, block: int) -> int:
    return math.ceil(elements / block)
