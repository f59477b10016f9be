"""Reads gradients and changes corrected weights, for both the lean AdamW and the lean Muon.

Shapes: B blocks of K values (moments.py).
"""

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor

from peers.machine.accelerator import Device
from peers.training.lean.moments import block_of, new_state
from peers.training.lean.pieces import copies_for, parts, piece_elements
from peers.training.lean.rounding import Noise, Seed, write_corrected
from swarm.vector import corrected


class Stepping:
    """One for all parts of an optimizer."""

    def __init__(self, device: Device, home: str) -> None:
        """`home` is the kind of device that holds the weights."""
        self.device = device
        self.copies = None if home == device.kind else copies_for(device)
        self.noise = Noise(device.kind)
        self.factor: Tensor | None = None
        """[] on the device. Gradients are multiplied as they are read: in bfloat16 that would round them again."""

    def parts(self, blocks_BK: Tensor) -> Iterator[slice]:
        return parts(blocks_BK, piece_elements(self.device))

    def gradient(self, stored_BK: Tensor) -> Tensor:
        """A new float32 tensor."""
        gradient_BK = stored_BK.to(torch.float32, copy=True)
        return gradient_BK if self.factor is None else gradient_BK.mul_(self.factor)

    def change(self, weights: tuple[Tensor, Tensor], kept: float, step_BK: Tensor, rate: float, seed: Seed) -> None:
        """weights = kept * weights - rate * step, with one rounding. `weights` are values and their correction."""
        values_BK = corrected.join(*weights).mul_(kept).add_(step_BK, alpha=-rate)
        write_corrected(*weights, values_BK, self.noise.like(values_BK, seed))


def in_blocks(parameter: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """A corrected parameter's gradient, values and correction, each as a view [B, K]."""
    correction, size = corrected.correction_of(parameter), block_of(parameter)
    assert correction is not None
    assert parameter.grad is not None
    return parameter.grad.reshape(-1, size), parameter.detach().view(-1, size), correction.view(-1, size)


def state_of(optimizer: torch.optim.Optimizer, parameter: Tensor, names: tuple[str, ...]) -> dict[str, Any]:
    """A parameter's state, which is made beside it if it has none."""
    if not optimizer.state.get(parameter):
        optimizer.state[parameter] = new_state(parameter, names, parameter.device)
    return optimizer.state[parameter]
