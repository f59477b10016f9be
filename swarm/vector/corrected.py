"""Stores weights in 24 bits, as a bfloat16 value for the forward and backward passes plus a correction byte.

    value = the float32 number whose bits are (the bfloat16's bits << 16) + (correction << 8)

A weight thus has 16 significant bits instead of 8, so that steps far below bfloat16's spacing still add up. The
bfloat16 part is the value rounded to nearest. Only integer operations are used, so every device gives the same bits.

A parameter carries its correction as an attribute. Read and write such a parameter with `values` and `assign`.
"""

import numpy as np
import torch
from torch import Tensor

from swarm.vector.grid import Vector

_ATTRIBUTE = "bf16_correction"
_NAN_BITS = 0x7FC00000
"""Larger NaNs are clamped to this one. CUDA's NaN has all mantissa bits set, and rounding would overflow it to zero."""


def split(values: Tensor) -> tuple[Tensor, Tensor]:
    """Round float32 values to 24 bits, and return their bfloat16 part and their int8 correction."""
    # First round to 24 bits, whose lowest byte becomes the correction, and then round those to the 16 bits of bfloat16.
    # Adding 0x80 before dropping a byte rounds to nearest. The correction, read as signed, undoes the second rounding.
    bits = values.view(torch.int32).clamp(max=_NAN_BITS).add_(0x80).bitwise_right_shift_(8)
    correction = bits.to(torch.int8)
    weights = bits.add_(0x80).bitwise_right_shift_(8).to(torch.int16).view(torch.bfloat16)
    return weights, correction


def join(weights: Tensor, correction: Tensor) -> Tensor:
    """Return the float32 values of the two parts that `split` returns."""
    bits = weights.view(torch.int16).to(torch.int32).bitwise_left_shift_(8)
    return bits.add_(correction).bitwise_left_shift_(8).view(torch.float32)


def rounded(values_n: Vector) -> Vector:
    """Round an array to 24 bits, with the same result as `join(*split(values))`."""
    bits_n = np.minimum(values_n.view(np.int32), _NAN_BITS)
    bits_n += 0x80
    bits_n &= ~0xFF
    return bits_n.view(np.float32)


def correction_of(parameter: Tensor) -> Tensor | None:
    """Return a parameter's int8 correction, which has its shape and device, or None for an ordinary parameter."""
    return getattr(parameter, _ATTRIBUTE, None)


def attach(parameter: Tensor, correction: Tensor | None) -> None:
    """Set or remove the correction of a contiguous bfloat16 parameter. Note that `Module.to` does not move it."""
    setattr(parameter, _ATTRIBUTE, correction)


def values(parameter: Tensor, part: slice = slice(None)) -> Tensor:
    """Return a slice of a corrected parameter's flattened weights in float32, on the CPU as its device may be full."""
    correction = correction_of(parameter)
    assert correction is not None
    return join(parameter.detach().view(-1)[part].cpu(), correction.view(-1)[part].cpu())


def assign(parameter: Tensor, new: Tensor, part: slice = slice(None)) -> None:
    """Set a slice of a corrected parameter's flattened weights from flat float32 values, rounding on their device."""
    correction = correction_of(parameter)
    assert correction is not None
    new_weights, new_correction = split(new)
    parameter.detach().view(-1)[part].copy_(new_weights)
    correction.view(-1)[part].copy_(new_correction)
