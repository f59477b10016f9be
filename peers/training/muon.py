"""The Muon optimizer, which orthogonalises each matrix's momentum. Its steps and states match `torch.optim.Muon`.

Torch's version loops over single matrices, in bf16 on every device. This one stacks matrices of equal shape, transposes
included, and multiplies in the type that it is given. A parameter of three dimensions is a stack of experts' matrices.

With several devices, each has its own process (*rank*). Ranks take turns with the stacks, and send each other the
results. If every rank did all the work, more devices would speed up the forward and backward passes, but not Muon.

Shapes: S matrices of R rows and C columns, R <= C.
"""

import math
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from peers.machine.step_memory import MUON_STACK_ELEMENTS, muon_bytes
from peers.training.attempts import stop_if_another_failed
from peers.training.sharding import is_shard, local, own_part, whole
from swarm.diloco.ranks import ALONE, Ranks

# The Newton-Schulz coefficients of `torch.optim.Muon`. In a few iterations they take singular values to between 0.7 and
# 1.2, but never to exactly 1.
_A = 3.4445
_B = -4.7750
_C = 2.0315
_MIN_NORM = 1e-7
_MIN_ROWS_FOR_PAIRS = 32
"""Iterations are paired only with this many rows, over which their rounding errors average out."""
_RMS = 0.2
"""The RMS of a step, divided by the learning rate. It is about AdamW's, so one rate fits both (arXiv 2502.16982)."""
_foreach: Any = torch


def normalise(x_SRC: Tensor, dtype: torch.dtype) -> Tensor:
    """Return the matrices in `dtype`, scaled so that their singular values are at most 1. May overwrite `x_SRC`.

    The type changes last, since small gradients would vanish in fp16. From here on no value can overflow it.
    """
    norms_S11: Any = torch.linalg.vector_norm(x_SRC, dim=(1, 2), keepdim=True).clamp_(min=_MIN_NORM)
    out_SRC = x_SRC if x_SRC.dtype == dtype else torch.empty_like(x_SRC, dtype=dtype)
    return torch.div(x_SRC, norms_S11, out=out_SRC)


def orthogonalise(x_SRC: Tensor) -> Tensor:
    """Return matrices with the singular vectors of the normalised `x_SRC`, and with singular values near 1.

    One Newton-Schulz iteration is X <- Z X, where Z = a + b G + c G^2 and G = X X^T is the Gram matrix. The next Gram
    matrix is Z G Z, so two iterations of a wide X need only two products with X instead of four. Three in a row are too
    coarse in bf16. Two pairs and a single one take (12 C + 22 R) R^2 operations a matrix, instead of (20 C + 10 R) R^2.

    Shapes: S matrices of R rows and C columns, R <= C.
    """
    _, rows, columns = x_SRC.shape
    pairs_are_cheaper = 2 * columns > 3 * rows  # the same as 12 C + 22 R < 20 C + 10 R
    if rows >= _MIN_ROWS_FOR_PAIRS and pairs_are_cheaper:
        iterations = (_iterate_twice, _iterate_twice, _iterate_once)
    else:
        iterations = (_iterate_once,) * 5
    for iterate in iterations:
        x_SRC = iterate(x_SRC)
    return x_SRC


def _iterate_once(x_SRC: Tensor) -> Tensor:
    return torch.baddbmm(x_SRC, _z_minus_a(x_SRC @ x_SRC.mT), x_SRC, beta=_A)


def _iterate_twice(x_SRC: Tensor) -> Tensor:
    gram_SRR = x_SRC @ x_SRC.mT
    first_SRR = _z_minus_a(gram_SRR)

    # The second iteration's Gram matrix is Z1 G Z1.
    gram_SRR = torch.baddbmm(gram_SRR, gram_SRR, first_SRR, beta=_A)
    gram_SRR = torch.baddbmm(gram_SRR, first_SRR, gram_SRR, beta=_A)
    second_SRR = _z_minus_a(gram_SRR)

    # Z2 Z1 - a^2 = a (first + second) + second first. It reuses the Gram matrix's memory.
    both_SRR = gram_SRR.copy_(first_SRR).add_(second_SRR).baddbmm_(second_SRR, first_SRR, beta=_A)
    return torch.baddbmm(x_SRC, both_SRR, x_SRC, beta=_A * _A)


def _z_minus_a(gram_SRR: Tensor) -> Tensor:
    """Return b G + c G^2. Callers add `a` as a product's `beta`, since on a 16-bit diagonal it would drown the rest."""
    return torch.baddbmm(gram_SRR, gram_SRR, gram_SRR, beta=_B, alpha=_C)


class _HasWeights(Protocol):
    @property
    def weights(self) -> Tensor: ...


class MuonSteps[M: _HasWeights](torch.optim.Optimizer, ABC):
    """Muon's algorithm, for subclasses that decide how weights and momentum are stored.

    M is the subclass's type for one matrix with its gradient and its momentum.
    """

    def __init__(self, group: dict[str, Any], dtype: torch.dtype, ranks: Ranks) -> None:
        defaults = {key: value for key, value in group.items() if key != "params"}
        super().__init__([group], defaults)
        self._dtype = dtype
        self._ranks = ranks

    @abstractmethod
    def _begin_step(self, group: dict[str, Any]) -> tuple[list[M], list[M]]:
        """Begin a step. Return the matrices that all ranks step together, and those that only this rank has."""

    @abstractmethod
    def _lookaheads(self, stack: Sequence[M], momentum: float, *, is_own_turn: bool) -> Tensor | None:
        """Return the Nesterov lookaheads [S, R, C] to orthogonalise, or None if it is another rank's turn."""

    @abstractmethod
    def _subtract(self, stack: Sequence[M], steps_SRC: Tensor, rate: float, group: dict[str, Any]) -> None:
        """Subtract `rate` times the orthogonalised steps from a stack's weights."""

    def _compute_device_kind(self, weights: Tensor) -> str:
        """Return the kind of device on which these weights are stepped."""
        return weights.device.type

    def step(self, closure: Callable[[], float] | None = None) -> Any:
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for group in self.param_groups:
            # Autocast would change the type of the products, if a loop steps inside it.
            with torch.no_grad(), torch.autocast(self._compute_device_kind(group["params"][0]), enabled=False):
                shared, own = self._begin_step(group)
                self._step_matrices(shared, group, self._ranks)
                self._step_matrices(own, group, ALONE)
        return loss

    def _step_matrices(self, matrices: Sequence[M], group: dict[str, Any], ranks: Ranks) -> None:
        stacks = _stack_by_shape(matrices)
        for first in range(0, len(stacks), ranks.count):
            self._step_turn(stacks[first : first + ranks.count], group, ranks)

    def _step_turn(self, stacks: Sequence[Sequence[M]], group: dict[str, Any], ranks: Ranks) -> None:
        """Step several stacks, of which rank i orthogonalises stack i. The last ranks may have none."""
        own_SRC: Tensor | None = None
        for number, stack in enumerate(stacks):
            lookaheads_SRC = self._lookaheads(stack, group["momentum"], is_own_turn=number == ranks.number)
            if lookaheads_SRC is not None:
                own_SRC = normalise(lookaheads_SRC, self._dtype)
            del lookaheads_SRC
        if own_SRC is not None:
            own_SRC = orthogonalise(own_SRC)

        # Each rank in turn broadcasts its steps, and all ranks apply them.
        for number, stack in enumerate(stacks):
            rows, columns = sorted(stack[0].weights.shape)
            if own_SRC is not None and number == ranks.number:
                steps_SRC = own_SRC
            else:
                kind = self._compute_device_kind(stack[0].weights)
                steps_SRC = torch.empty((len(stack), rows, columns), dtype=self._dtype, device=kind)
            stop_if_another_failed(ranks)
            ranks.copy([steps_SRC], number)
            # An orthogonal [R, C] matrix has an RMS of 1 / sqrt(C), so this gives the step an RMS of `_RMS` times `lr`.
            self._subtract(stack, steps_SRC, group["lr"] * _RMS * math.sqrt(columns), group)


class _Matrix(NamedTuple):
    weights: Tensor
    gradient: Tensor
    momentum: Tensor


class Muon(MuonSteps[_Matrix]):
    """Muon for the float32 matrices between embeddings and head. Parameters without a gradient are skipped."""

    def __init__(
        self,
        matrices: Iterable[Tensor],
        *,
        lr: float,
        weight_decay: float,
        dtype: torch.dtype,
        momentum: float = 0.95,
        ranks: Ranks = ALONE,
    ) -> None:
        """Create the optimizer with one parameter group.

        Args:
            dtype: The type of the products. Weights and momentum keep their own.
            ranks: The ranks that have replicas or shards of the matrices. All of them must step at the same time.
        """
        group = {"params": list(matrices), "lr": lr, "weight_decay": weight_decay, "momentum": momentum}
        super().__init__(group, dtype, ranks)

    def _begin_step(self, group: dict[str, Any]) -> tuple[list[_Matrix], list[_Matrix]]:
        matrices = [
            _Matrix(parameter, parameter.grad, self._momentum_of(parameter))
            for parameter in group["params"]
            if parameter.grad is not None
        ]
        if not matrices:
            return [], []

        weights = [local(matrix.weights) for matrix in matrices]
        gradients = [local(matrix.gradient) for matrix in matrices]
        momenta = [local(matrix.momentum) for matrix in matrices]
        _foreach._foreach_lerp_(momenta, gradients, 1 - group["momentum"])
        _foreach._foreach_mul_(weights, 1 - group["lr"] * group["weight_decay"])

        shared: list[_Matrix] = []
        own: list[_Matrix] = []
        for matrix in matrices:
            if matrix.weights.ndim == 2:
                shared.append(matrix)
                continue
            # Cut the stacked weights, gradient and momentum into one matrix for each expert.
            experts = map(_Matrix, *(local(tensor).unbind() for tensor in matrix), strict=True)
            if is_shard(matrix.weights):  # FSDP gives each rank whole experts
                own.extend(experts)
            else:
                shared.extend(experts)
        return shared, own

    def _momentum_of(self, parameter: Tensor) -> Tensor:
        state = self.state[parameter]
        if "momentum_buffer" not in state:
            state["momentum_buffer"] = torch.zeros_like(parameter)
        return state["momentum_buffer"]

    def _lookaheads(self, stack: Sequence[_Matrix], momentum: float, *, is_own_turn: bool) -> Tensor | None:
        # Shards are gathered on every rank, because the rank whose turn it is needs all of them.
        if not is_own_turn and not is_shard(stack[0].weights):
            return None

        gradients = [matrix.gradient for matrix in stack]
        momenta = [matrix.momentum for matrix in stack]
        lookaheads = _foreach._foreach_lerp(gradients, momenta, momentum)
        gathered = [transpose_if_tall(matrix, matrix) for matrix in map(whole, lookaheads)]
        return torch.stack(gathered) if is_own_turn else None

    def _subtract(self, stack: Sequence[_Matrix], steps_SRC: Tensor, rate: float, group: dict[str, Any]) -> None:
        steps = [
            own_part(transpose_if_tall(step_RC, matrix.weights), matrix.weights)
            for step_RC, matrix in zip(steps_SRC, stack, strict=True)
        ]
        _foreach._foreach_add_([local(matrix.weights) for matrix in stack], steps, alpha=-rate)


def scratch_bytes(optimizer: torch.optim.Optimizer) -> int:
    """Return the peak memory of Muon's step besides its states, or 0 for an optimizer without Muon."""
    elements_by_size: dict[int, int] = defaultdict(int)
    for group in optimizer.param_groups:
        if "momentum" not in group:  # only Muon's groups have that key
            continue
        for parameter in group["params"]:
            elements_by_size[math.prod(parameter.shape[-2:])] += parameter.numel()
    return max((muon_bytes(size, elements) for size, elements in elements_by_size.items()), default=0)


def _stack_by_shape[M: _HasWeights](matrices: Sequence[M]) -> list[list[M]]:
    """Group matrices of equal shape, transposes included, into stacks of limited size."""
    by_shape: dict[tuple[int, ...], list[M]] = defaultdict(list)
    for matrix in matrices:
        by_shape[tuple(sorted(matrix.weights.shape))].append(matrix)

    stacks: list[list[M]] = []
    for shape, same_shape in by_shape.items():
        stack_size = max(1, MUON_STACK_ELEMENTS // math.prod(shape))
        stacks += [same_shape[first : first + stack_size] for first in range(0, len(same_shape), stack_size)]
    return stacks


def transpose_if_tall(matrix: Tensor, weights: Tensor) -> Tensor:
    """Return `matrix`, transposed if `weights` has more rows than columns."""
    return matrix.mT if weights.shape[0] > weights.shape[1] else matrix
