"""AdamW for corrected bfloat16 weights, with 8-bit moments. Its arithmetic is that of `torch.optim.AdamW`.

Shapes: B blocks of K values (moments.py).
"""

import math
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch import Tensor

from peers.training.lean.moments import Moment, read_adamw, write_adamw
from peers.training.lean.rounding import Seed
from peers.training.lean.stepping import Stepping, TensorWork, in_blocks, state_of, work_through

_EPSILON = 1e-8


class LeanAdamW(torch.optim.Optimizer):
    """Parameters without a gradient are skipped."""

    MOMENTS = ("ratio", "root")

    def __init__(self, groups: list[dict[str, Any]], stepping: Stepping, *, lr: float, betas: tuple[float, float]):
        """Each group names its `weight_decay`."""
        super().__init__(groups, {"lr": lr, "betas": betas})
        self._stepping = stepping

    def step(self, closure: Callable[[], float] | None = None) -> Any:
        with torch.enable_grad():
            loss = None if closure is None else closure()
        with torch.no_grad():
            work_through(self._pieces(), self._stepping.copies)
        return loss

    def _pieces(self) -> Iterator[TensorWork]:
        found = ((group, parameter) for group in self.param_groups for parameter in group["params"])
        for number, (group, parameter) in enumerate(found):
            if parameter.grad is None:
                continue
            state = state_of(self, parameter, self.MOMENTS)
            state["step"] += 1
            gradient_BK, *weights = in_blocks(parameter)
            changed = (*weights, *Moment.of(state, "ratio"), *Moment.of(state, "root"))
            for part in self._stepping.parts(gradient_BK):
                work = partial(self._step_piece, group, state["step"], (state["step"], number, part.start))
                yield TensorWork(work, [gradient_BK[part]], [each[part] for each in changed])

    def _step_piece(self, group: dict[str, Any], step: int, seed: Seed, stored_BK: Tensor, *changed: Tensor) -> None:
        stepping, (beta1, beta2), lr = self._stepping, group["betas"], group["lr"]
        weights, ratio, root = (changed[0], changed[1]), Moment(*changed[2:4]), Moment(*changed[4:])
        gradient_BK = stepping.gradient(stored_BK)
        mean_BK, square_BK = read_adamw(ratio, root)
        mean_BK.lerp_(gradient_BK, 1 - beta1)
        root_BK = square_BK.mul_(beta2).addcmul_(gradient_BK, gradient_BK, value=1 - beta2).sqrt_()
        unbiased = math.sqrt(1 - beta2**step)
        step_BK = torch.div(mean_BK, torch.add(root_BK, _EPSILON * unbiased, out=gradient_BK), out=gradient_BK)
        stepping.change(weights, 1 - lr * group["weight_decay"], step_BK, lr * unbiased / (1 - beta1**step), seed)
        noises = stepping.noise.like(mean_BK, (*seed, 1)), stepping.noise.like(mean_BK, (*seed, 2))
        write_adamw(ratio, root, mean_BK, root_BK, noises)
