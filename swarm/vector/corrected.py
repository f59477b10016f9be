"""Weights of 24 bits: a bfloat16 value, which the passes use, and a correction byte.

    value = the float32 number whose bits are (bfloat16's bits << 16) + (correction << 8)

So a weight has 16 significant bits instead of 8, and steps far below bfloat16's spacing add up. The bfloat16 part is
the value rounded to nearest. Only integer operations are used: every device gives the same bits.

A parameter carries its correction as an attribute. Read and write such a parameter with `values` and `assign`.
"""

import numpy as np
import torch
from torch import Tensor

from swarm.vector.grid import Vector

_ATTRIBUTE = "bf16_correction"
_NAN = 0x7FC00000
"""CUDA's NaN has all bits set, and would overflow to zero."""


def split(values: Tensor) -> tuple[Tensor, Tensor]:
    """Rounds float32 values to 24 bits. Returns the bfloat16 part and the int8 correction, of the same shape."""
    bits = values.view(torch.int32).clamp(max=_NAN).add_(0x80).bitwise_right_shift_(8)
    correction = bits.to(torch.int8)  # the low byte, as a signed one
    return bits.add_(0x80).bitwise_right_shift_(8).to(torch.int16).view(torch.bfloat16), correction


def join(weights: Tensor, correction: Tensor) -> Tensor:
    """The float32 values of what `split` gave."""
    bits = weights.view(torch.int16).to(torch.int32).bitwise_left_shift_(8)
    return bits.add_(correction).bitwise_left_shift_(8).view(torch.float32)


def rounded(values_n: Vector) -> Vector:
    """The same as `join(*split(values))`, for an array."""
    bits_n = np.minimum(values_n.view(np.int32), _NAN)
    bits_n += 0x80
    bits_n &= -0x100
    return bits_n.view(np.float32)


def correction_of(parameter: Tensor) -> Tensor | None:
    """Int8, of the parameter's shape and on its device; None for an ordinary parameter."""
    return getattr(parameter, _ATTRIBUTE, None)


def attach(parameter: Tensor, correction: Tensor | None) -> None:
    """Gives a contiguous bfloat16 parameter its correction. `Module.to` does not move a correction."""
    setattr(parameter, _ATTRIBUTE, correction)


def values(parameter: Tensor, part: slice = slice(None)) -> Tensor:
    """Some of a corrected parameter's flattened weights, as a new float32 tensor on the CPU: its device may be full."""
    correction = correction_of(parameter)
    assert correction is not None
    return join(parameter.detach().view(-1)[part].cpu(), correction.view(-1)[part].cpu())


def assign(parameter: Tensor, new: Tensor, part: slice = slice(None)) -> None:
    """Sets some of a corrected parameter's flattened weights from flat float32 values, and computes where those lie."""
    correction = correction_of(parameter)
    assert correction is not None
    weights, rest = split(new)
    parameter.detach().view(-1)[part].copy_(weights)
    correction.view(-1)[part].copy_(rest)
