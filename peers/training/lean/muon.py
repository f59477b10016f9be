"""Muon for corrected bfloat16 weights, with an 8-bit momentum. Stacks, turns and iterations are `Muon`'s.

Only the stack that is being orthogonalised exists in float32.

Shapes: S matrices of R rows and C columns, R <= C; B blocks of K values (moments.py).
"""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from peers.training.lean.moments import Moment
from peers.training.lean.rounding import Seed
from peers.training.lean.stepping import PieceStepper, TensorWork, block_views, process_pieces, state_of
from peers.training.muon import MuonSteps, transpose_if_tall
from swarm.diloco.ranks import Ranks


class _Matrix(NamedTuple):
    weights: Tensor
    gradient_BK: Tensor
    rounded_BK: Tensor
    correction_BK: Tensor
    momentum: Moment
    seed: Seed


class LeanMuon(MuonSteps[_Matrix]):
    """Parameters without a gradient are skipped."""

    MOMENTS = ("momentum",)

    def __init__(self, group: dict[str, Any], stepping: PieceStepper, dtype: torch.dtype, ranks: Ranks) -> None:
        """The group names its `lr`, `weight_decay` and `momentum`."""
        super().__init__(group, dtype, ranks)
        self._stepping = stepping

    def _computes_on(self, weights: Tensor) -> str:
        return self._stepping.device.kind

    def _begin(self, group: dict[str, Any]) -> tuple[list[_Matrix], list[_Matrix]]:
        found: list[_Matrix] = []
        for number, parameter in enumerate(group["params"]):
            if parameter.grad is None:
                continue
            state = state_of(self, parameter, self.MOMENTS)
            state["step"] += 1
            matrices = parameter.detach().view(-1, *parameter.shape[-2:]).unbind()  # several for experts
            columns = (each.chunk(len(matrices)) for each in (*block_views(parameter), *Moment.of(state, "momentum")))
            for place, (matrix, gradient, rounded, correction, *moment) in enumerate(
                zip(matrices, *columns, strict=True)
            ):
                seed = (state["step"], number, place)
                found.append(_Matrix(matrix, gradient, rounded, correction, Moment(*moment), seed))
        return found, []

    def _nesterov(self, stack: Sequence[_Matrix], momentum: float, *, is_own: bool) -> Tensor | None:
        kind = self._stepping.device.kind
        ahead = [torch.empty(each.weights.shape, device=kind) if is_own else None for each in stack]

        def pieces() -> Iterator[TensorWork]:
            for matrix, whole in zip(stack, ahead, strict=True):
                for part in self._stepping.parts(matrix.gradient_BK):
                    ahead_BK = None if whole is None else whole.view(matrix.gradient_BK.shape)[part]
                    work = partial(self._follow, momentum, ahead_BK, (*matrix.seed, part.start, 1))
                    yield TensorWork(work, [matrix.gradient_BK[part]], matrix.momentum.part(part))

        process_pieces(pieces(), self._stepping.copies)
        return torch.stack([transpose_if_tall(each, each) for each in ahead if each is not None]) if is_own else None

    def _follow(self, kept: float, ahead_BK: Tensor | None, seed: Seed, stored_BK: Tensor, *moment: Tensor) -> None:
        gradient_BK, stored = self._stepping.gradient(stored_BK), Moment(*moment)
        momentum_BK = stored.read().lerp_(gradient_BK, 1 - kept)
        if ahead_BK is not None:
            torch.lerp(gradient_BK, momentum_BK, kept, out=ahead_BK)
        stored.write(momentum_BK, self._stepping.noise.like(momentum_BK, seed))

    def _subtract(self, stack: Sequence[_Matrix], steps_SRC: Tensor, rate: float, group: dict[str, Any]) -> None:
        kept = 1 - group["lr"] * group["weight_decay"]

        def change(step_BK: Tensor, seed: Seed, rounded_BK: Tensor, correction_BK: Tensor) -> None:
            self._stepping.change((rounded_BK, correction_BK), kept, step_BK, rate, seed)

        def pieces() -> Iterator[TensorWork]:
            for matrix, step_RC in zip(stack, steps_SRC, strict=True):
                step_BK = transpose_if_tall(step_RC, matrix.weights).reshape(matrix.rounded_BK.shape)
                for part in self._stepping.parts(step_BK):
                    work = partial(change, step_BK[part], (*matrix.seed, part.start))
                    yield TensorWork(work, [], [matrix.rounded_BK[part], matrix.correction_BK[part]])

        process_pieces(pieces(), self._stepping.copies)
