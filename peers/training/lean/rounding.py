"""Stochastic rounding, which goes up or down with the chances that make it right on average (arXiv 2502.20566).

Rounding to nearest would drop every change below half a unit in the last place, such as weight decay at a low rate, or
the slow change of a second moment. A value that fits exactly is never changed.

The random numbers are a window of one table, which is quicker than a generator. The window depends only on a seed, so
all ranks round alike, and torch's own generator is left alone.
"""

import torch
from torch import Tensor

from swarm.vector import corrected

_WINDOWS = 2**16
_WINDOWS_PRIME = _WINDOWS - 15
_STRIDE = 4
"""The elements between two windows. They begin at multiples of 16 bytes, which GPUs read fastest."""
_NOISE_LIMIT = 2**16
_NAN_BITS = 0x7FC00000
"""The bits to which larger NaNs are clamped. CUDA's NaN has all bits set, and noise would overflow it to zero."""

Seed = tuple[int, ...]


class Noise:
    """A source of reproducible random int32 values from 0 to 65,535 on one device."""

    def __init__(self, device_kind: str) -> None:
        self._kind = device_kind
        self._table: Tensor | None = None

    def like(self, tensor: Tensor, seed: Seed) -> Tensor:
        """Return random numbers in a tensor's shape. They are a view of the table, and must not be written to."""
        count = tensor.numel()
        table_size = count + _WINDOWS * _STRIDE
        if self._table is None or len(self._table) < table_size:
            self._table = None  # free the old table first
            generator = torch.Generator().manual_seed(0)  # a longer table begins with the same numbers
            on_host = torch.randint(_NOISE_LIMIT, (table_size,), generator=generator, dtype=torch.int32)
            self._table = on_host.to(self._kind)

        first = hash(seed) % _WINDOWS_PRIME * _STRIDE  # integers hash alike in every process
        return self._table[first : first + count].view(tensor.shape)


def round_to_integers(values: Tensor, noise: Tensor) -> Tensor:
    """Round float32 values stochastically to integers, in place.

    They must be below 256. For a larger value, float32 could round the added fraction up to a whole 1.
    """
    return values.add_(noise, alpha=2.0**-16).floor_()


def write_bfloat16(target: Tensor, values: Tensor, noise: Tensor) -> None:
    """Round float32 values into a bfloat16 tensor. The values are overwritten."""
    # bfloat16 is the upper half of a float32, so add 16 random bits and drop the lower half.
    bits = values.view(torch.int32).clamp_(max=_NAN_BITS)
    target.view(torch.int16).copy_(bits.add_(noise).bitwise_right_shift_(16))


def write_corrected(rounded: Tensor, correction: Tensor, values: Tensor, noise: Tensor) -> None:
    """Round float32 values into bfloat16 weights and their correction. The values are overwritten."""
    # Together they keep 24 bits, so add 8 random bits and clear the lowest byte.
    bits = values.view(torch.int32).clamp_(max=_NAN_BITS)
    bits.add_(noise >> 8).bitwise_and_(~0xFF)
    high, low = corrected.split(values)
    rounded.copy_(high)
    correction.copy_(low)
