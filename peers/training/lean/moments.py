"""An optimizer's moments in 8 bits, with one float32 scale for each block of at most 256 values.

    value = scale * code * |code|

Squaring puts the codes closer together near zero. A block lies inside one row, so a rare word's moments are never
scaled by those of a frequent word.

AdamW's moments m and v are stored as `root` = sqrt(v) and `ratio` = m / (root + 1e-8). The ratio is about a step in
learning rates. It has one size for all elements, and no rounding of the root can make a step huge.

Shapes: B blocks of K values.
"""

from typing import Any, NamedTuple

import torch
from torch import Tensor

from peers.training.lean.rounding import round_to_integers

_LONGEST_BLOCK, _SHORTEST_BLOCK = 256, 32
_MIN_SCALE = 1e-36
"""Above float32's subnormal numbers, which are slow, and zero on some devices."""
_UNDER_RATIO = 1e-8
_TYPES = {"ratio": torch.int8, "root": torch.uint8, "momentum": torch.int8}


def block_size(parameter: Tensor) -> int:
    """The values of a block: a divisor of the row's length, or the whole row if it has no good one."""
    row = parameter.shape[-1]
    return next((size for size in range(_LONGEST_BLOCK, _SHORTEST_BLOCK - 1, -1) if row % size == 0), row)


class Moment(NamedTuple):
    """Some blocks of one moment."""

    codes_BK: Tensor
    """Int8, or uint8 for a moment that is never negative."""
    scales_B1: Tensor

    @staticmethod
    def of(state: dict[str, Any], name: str) -> "Moment":
        """All blocks of a moment in a parameter's state."""
        return Moment(state[f"{name}_codes"], state[f"{name}_scales"])

    def part(self, blocks: slice) -> "Moment":
        return Moment(self.codes_BK[blocks], self.scales_B1[blocks])

    def read(self) -> Tensor:
        """New float32 values [B, K]."""
        values_BK = self.codes_BK.float()
        return values_BK.mul_(values_BK.abs() if self.codes_BK.is_signed() else values_BK).mul_(self.scales_B1)

    def write(self, values_BK: Tensor, noise_BK: Tensor) -> None:
        """Rounds float32 values into the blocks. If memory runs out, nothing is written."""
        most, is_signed = torch.iinfo(self.codes_BK.dtype).max, self.codes_BK.is_signed()
        sizes_BK = values_BK.abs()
        scales_B1 = sizes_BK.amax(1, keepdim=True).div_(most**2)
        codes_BK = round_to_integers(sizes_BK.div_(scales_B1.clamp(min=_MIN_SCALE)).sqrt_(), noise_BK)
        # A root of zero would make the next step as large as a first one.
        codes_BK.clamp_(0 if is_signed else 1, most)
        self.codes_BK.copy_(codes_BK.copysign_(values_BK) if is_signed else codes_BK)
        self.scales_B1.copy_(scales_B1)


def new_state(parameter: Tensor, names: tuple[str, ...], device: torch.device) -> dict[str, Any]:
    """A parameter's state before its first step, with the moments of these names."""
    size = block_size(parameter)
    blocks = parameter.numel() // size
    state: dict[str, Any] = {"step": 0}
    for name in names:
        state[f"{name}_codes"] = torch.zeros((blocks, size), dtype=_TYPES[name], device=device)
        state[f"{name}_scales"] = torch.zeros((blocks, 1), device=device)
    return state


def read_adamw(ratio: Moment, root: Moment) -> tuple[Tensor, Tensor]:
    """New float32 m and v."""
    root_BK = root.read()
    return ratio.read().mul_(root_BK + _UNDER_RATIO), root_BK.square_()


def write_adamw(ratio: Moment, root: Moment, mean_BK: Tensor, root_BK: Tensor, noises: tuple[Tensor, Tensor]) -> None:
    """Stores m and the root of v. Overwrites m."""
    root.write(root_BK, noises[0])
    ratio.write(mean_BK.div_(root_BK + _UNDER_RATIO), noises[1])
