"""Stores an optimizer's moments in 8 bits, with one float32 scale for each block of at most 256 values.

    value = scale * code * |code|

Squaring puts the codes closer together near zero. A block never crosses a row, so a rare token's moments are never
scaled by those of a frequent token.

AdamW's moments m and v are stored as `root` = sqrt(v) and `ratio` = m / (root + 1e-8). The ratio is roughly the step
divided by the learning rate. It has a similar size for all elements, and no rounding of the root can make a step huge.

Shapes: B blocks of K values.
"""

from typing import Any, NamedTuple

import torch
from torch import Tensor

from peers.training.lean.rounding import round_to_integers

_MAX_BLOCK = 256
_MIN_BLOCK = 32
_MIN_SCALE = 1e-36
"""A bound above float32's subnormal numbers, which are slow, and zero on some devices."""
_RATIO_EPSILON = 1e-8
_CODE_DTYPES = {"ratio": torch.int8, "root": torch.uint8, "momentum": torch.int8}


def block_size(parameter: Tensor) -> int:
    """Return the number of values in a block: a divisor of the row's length, or the whole row if none is suitable."""
    row_length = parameter.shape[-1]
    for size in range(_MAX_BLOCK, _MIN_BLOCK - 1, -1):
        if row_length % size == 0:
            return size
    return row_length


class Moment(NamedTuple):
    """Some blocks of one quantised moment."""

    codes_BK: Tensor
    """The codes, as int8, or as uint8 for a moment that is never negative."""
    scales_B1: Tensor

    @staticmethod
    def of(state: dict[str, Any], name: str) -> Moment:
        """Return all blocks of the named moment in a parameter's state."""
        return Moment(state[f"{name}_codes"], state[f"{name}_scales"])

    def part(self, blocks: slice) -> Moment:
        """Return a view of some of the blocks."""
        return Moment(self.codes_BK[blocks], self.scales_B1[blocks])

    def read(self) -> Tensor:
        """Return the values as a new float32 tensor [B, K]."""
        values_BK = self.codes_BK.float()
        values_BK.mul_(values_BK.abs() if self.codes_BK.is_signed() else values_BK)
        return values_BK.mul_(self.scales_B1)

    def write(self, values_BK: Tensor, noise_BK: Tensor) -> None:
        """Round float32 values stochastically into the blocks. If memory runs out, nothing is written.

        `noise_BK` holds the random integers for the rounding, from `rounding.Noise`.
        """
        max_code = torch.iinfo(self.codes_BK.dtype).max
        is_signed = self.codes_BK.is_signed()
        # The scale maps a block's largest magnitude to `max_code`, and then |code| = sqrt(|value| / scale).
        magnitudes_BK = values_BK.abs()
        scales_B1 = magnitudes_BK.amax(1, keepdim=True).div_(max_code**2)
        codes_BK = round_to_integers(magnitudes_BK.div_(scales_B1.clamp(min=_MIN_SCALE)).sqrt_(), noise_BK)

        if is_signed:
            codes_BK.clamp_(0, max_code).copysign_(values_BK)
        else:
            # A root that was rounded to zero would erase v's history, and so make the next step too large.
            codes_BK.clamp_(1, max_code)
        self.codes_BK.copy_(codes_BK)
        self.scales_B1.copy_(scales_B1)


def new_state(parameter: Tensor, names: tuple[str, ...], device: torch.device) -> dict[str, Any]:
    """Return a parameter's state before its first step, with the moments of these names."""
    size = block_size(parameter)
    blocks = parameter.numel() // size
    state: dict[str, Any] = {"step": 0}
    for name in names:
        state[f"{name}_codes"] = torch.zeros((blocks, size), dtype=_CODE_DTYPES[name], device=device)
        state[f"{name}_scales"] = torch.zeros((blocks, 1), device=device)
    return state


def read_adamw(ratio: Moment, root: Moment) -> tuple[Tensor, Tensor]:
    """Return AdamW's m and v as new float32 tensors."""
    root_BK = root.read()
    mean_BK = ratio.read().mul_(root_BK + _RATIO_EPSILON)
    return mean_BK, root_BK.square_()


def write_adamw(ratio: Moment, root: Moment, mean_BK: Tensor, root_BK: Tensor, noises: tuple[Tensor, Tensor]) -> None:
    """Store AdamW's m (`mean_BK`, which is overwritten) and the root of its v."""
    root.write(root_BK, noises[0])
    ratio.write(mean_BK.div_(root_BK + _RATIO_EPSILON), noises[1])
