"""Muon for corrected bfloat16 weights, with an 8-bit momentum.

*Corrected* weights are bfloat16 values (`rounded`) with one more byte of precision (`correction`). The algorithm is in
`peers.training.muon`, and this module supplies the storage. Only the stack of matrices that is being orthogonalised
exists in float32. All other work is done on one small piece at a time, as a `TensorWork` (`stepping.py`).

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
    """One matrix, with views of its gradient, its two-part weights and its momentum in blocks."""

    weights: Tensor
    gradient_BK: Tensor
    rounded_BK: Tensor
    correction_BK: Tensor
    momentum: Moment
    seed: Seed
    """Selects the random numbers for stochastic rounding, which differ by step and by matrix."""


def _split_into_matrices(parameter: Tensor, state: dict[str, Any], number: int) -> Iterator[_Matrix]:
    """Yield the matrices in parameter `number` of a group. There are several if it is a stack of experts."""
    weights = parameter.detach().view(-1, *parameter.shape[-2:]).unbind()
    tensors = (*block_views(parameter), *Moment.of(state, "momentum"))
    per_matrix = zip(weights, *(tensor.chunk(len(weights)) for tensor in tensors), strict=True)
    for index, (matrix, gradient, rounded, correction, codes, scales) in enumerate(per_matrix):
        yield _Matrix(matrix, gradient, rounded, correction, Moment(codes, scales), seed=(state["step"], number, index))


class LeanMuon(MuonSteps[_Matrix]):
    """Muon for the matrices of a lean model. Parameters without a gradient are skipped."""

    MOMENTS = ("momentum",)

    def __init__(self, group: dict[str, Any], stepper: PieceStepper, dtype: torch.dtype, ranks: Ranks) -> None:
        """`group` must have the keys `params`, `lr`, `weight_decay` and `momentum`."""
        super().__init__(group, dtype, ranks)
        self._stepper = stepper

    def _compute_device_kind(self, weights: Tensor) -> str:
        return self._stepper.device.kind

    def _begin_step(self, group: dict[str, Any]) -> tuple[list[_Matrix], list[_Matrix]]:
        matrices: list[_Matrix] = []
        for number, parameter in enumerate(group["params"]):
            if parameter.grad is None:
                continue
            state = state_of(self, parameter, self.MOMENTS)
            state["step"] += 1
            matrices += _split_into_matrices(parameter, state, number)
        return matrices, []  # a lean model is never sharded, so no rank has matrices of its own

    def _lookaheads(self, stack: Sequence[_Matrix], momentum: float, *, is_own_turn: bool) -> Tensor | None:
        # Every rank updates its momentum, but only the one whose turn it is needs the lookaheads.
        kind = self._stepper.device.kind
        lookaheads = [torch.empty(matrix.weights.shape, device=kind) if is_own_turn else None for matrix in stack]

        def pieces() -> Iterator[TensorWork]:
            for matrix, lookahead in zip(stack, lookaheads, strict=True):
                for part in self._stepper.piece_slices(matrix.gradient_BK):
                    lookahead_BK = None if lookahead is None else lookahead.view(matrix.gradient_BK.shape)[part]
                    seed = (*matrix.seed, part.start, 1)  # the 1 sets it apart from the seed for the weights
                    work = partial(self._update_momentum, momentum, lookahead_BK, seed)
                    yield TensorWork(work, [matrix.gradient_BK[part]], matrix.momentum.part(part))

        process_pieces(pieces(), self._stepper.copies)
        if not is_own_turn:
            return None
        return torch.stack([transpose_if_tall(matrix, matrix) for matrix in lookaheads if matrix is not None])

    def _update_momentum(
        self, beta: float, lookahead_BK: Tensor | None, seed: Seed, stored_gradient_BK: Tensor, *moment: Tensor
    ) -> None:
        """Update one piece of the momentum, and write its Nesterov lookahead into `lookahead_BK` if that is given."""
        gradient_BK = self._stepper.gradient(stored_gradient_BK)
        stored = Moment(*moment)
        momentum_BK = stored.read().lerp_(gradient_BK, 1 - beta)
        if lookahead_BK is not None:
            torch.lerp(gradient_BK, momentum_BK, beta, out=lookahead_BK)
        stored.write(momentum_BK, self._stepper.noise.like(momentum_BK, seed))

    def _subtract(self, stack: Sequence[_Matrix], steps_SRC: Tensor, rate: float, group: dict[str, Any]) -> None:
        decay_factor = 1 - group["lr"] * group["weight_decay"]

        def update_piece(step_BK: Tensor, seed: Seed, rounded_BK: Tensor, correction_BK: Tensor) -> None:
            self._stepper.update_weights((rounded_BK, correction_BK), decay_factor, step_BK, rate, seed)

        def pieces() -> Iterator[TensorWork]:
            for matrix, step_RC in zip(stack, steps_SRC, strict=True):
                step_BK = transpose_if_tall(step_RC, matrix.weights).reshape(matrix.rounded_BK.shape)
                for part in self._stepper.piece_slices(step_BK):
                    work = partial(update_piece, step_BK[part], (*matrix.seed, part.start))
                    yield TensorWork(work, [], [matrix.rounded_BK[part], matrix.correction_BK[part]])

        process_pieces(pieces(), self._stepper.copies)
