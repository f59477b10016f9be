"""Stochastic rounding: up or down, with the chances that make it right on average (arXiv 2502.20566).

Rounding to nearest would drop every change below half a unit, such as weight decay at a low rate, or the slow change of
a second moment. A value that fits exactly is never changed.

The random numbers are a window of one table, which is quicker than a generator. The window depends only on a seed, so
all ranks round alike, and torch's own generator is left alone.
"""

import torch
from torch import Tensor

from swarm.vector import corrected

_WINDOWS, _STRIDE = 2**16, 4
"""Windows begin at multiples of 16 bytes, which GPUs read fastest."""
_NAN = 0x7FC00000
"""CUDA's NaN has all bits set, and would overflow to zero."""

Seed = tuple[int, ...]


class Noise:
    """Random int32 from 0 to 65,535 on one device."""

    def __init__(self, device_kind: str) -> None:
        self._kind = device_kind
        self._table: Tensor | None = None

    def like(self, tensor: Tensor, seed: Seed) -> Tensor:
        """Numbers in a tensor's shape, not to be written."""
        count, least = tensor.numel(), tensor.numel() + _WINDOWS * _STRIDE
        if self._table is None or len(self._table) < least:
            self._table = None
            generator = torch.Generator().manual_seed(0)  # a longer table begins with the same numbers
            self._table = torch.randint(2**16, (least,), generator=generator, dtype=torch.int32).to(self._kind)
        first = hash(seed) % (_WINDOWS - 15) * _STRIDE  # a prime; integers hash alike in every process
        return self._table[first : first + count].view(tensor.shape)


def round_to_integers(values: Tensor, noise: Tensor) -> Tensor:
    """Rounds float32 values below 256 in place. The noise is too coarse to be rounded up to 1 in their sum."""
    return values.add_(noise, alpha=2.0**-16).floor_()


def write_bfloat16(target: Tensor, values: Tensor, noise: Tensor) -> None:
    """Rounds float32 values into a bfloat16 tensor. Overwrites the values."""
    target.view(torch.int16).copy_(values.view(torch.int32).clamp_(max=_NAN).add_(noise).bitwise_right_shift_(16))


def write_corrected(rounded: Tensor, correction: Tensor, values: Tensor, noise: Tensor) -> None:
    """Rounds float32 values into bfloat16 weights and their correction. Overwrites the values."""
    values.view(torch.int32).clamp_(max=_NAN).add_(noise >> 8).bitwise_and_(-256)
    high, low = corrected.split(values)
    rounded.copy_(high)
    correction.copy_(low)
