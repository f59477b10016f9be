"""Muon: momentum, orthogonalised for each matrix. Its steps and states are those of `torch.optim.Muon`.

Torch's loops over single matrices, in bf16 on every device. This one stacks matrices of equal shape, transposes
included, and multiplies in the type that it is given. A parameter of three dimensions is a stack of experts' matrices.

Ranks take turns with the stacks, and send each other the results. If each did all, Muon's time would not fall with the
number of devices, as that of the passes does.

Shapes: S matrices of R rows and C columns, R <= C.
"""

import math
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

import torch
from torch import Tensor

from peers.machine.step_memory import MUON_STACK_ELEMENTS, muon_bytes
from peers.training.attempts import stop_if_another_failed
from peers.training.sharding import is_shard, local, own_part, whole
from swarm.diloco.ranks import ALONE, Ranks

_A, _B, _C = 3.4445, -4.7750, 2.0315
"""Those of `torch.optim.Muon`. They take singular values to between 0.7 and 1.2 in few iterations, and never to 1."""
_MIN_NORM = 1e-7
_MIN_ROWS = 32
"""For pairs of iterations: their rounding errors average out over the rows."""
_RMS = 0.2
"""Of an element's step, in learning rates: about AdamW's, so that one rate fits both (arXiv 2502.16982)."""
_foreach: Any = torch


def normalise(x_SRC: Tensor, dtype: torch.dtype) -> Tensor:
    """Matrices with singular values of at most 1. May overwrite its argument.

    The type changes last, since small gradients would vanish in fp16. From here on no value can overflow it.
    """
    norms_S11: Any = torch.linalg.vector_norm(x_SRC, dim=(1, 2), keepdim=True).clamp_(min=_MIN_NORM)
    return torch.div(x_SRC, norms_S11, out=x_SRC if x_SRC.dtype == dtype else torch.empty_like(x_SRC, dtype=dtype))


def orthogonalise(x_SRC: Tensor) -> Tensor:
    """Normalised matrices with the same singular vectors, and singular values near 1.

    One Newton-Schulz iteration is X <- Z X, where Z = a + b G + c G^2 and G = X X^T is the Gram matrix. The next Gram
    matrix is Z G Z, so two iterations of a wide X need only two products with X instead of four. Three in a row are too
    coarse in bf16. Two pairs and a single one take (12 C + 22 R) R^2 operations a matrix, instead of (20 C + 10 R) R^2.

    Shapes: S matrices of R rows and C columns, R <= C.
    """
    _, rows, columns = x_SRC.shape
    in_pairs = rows >= _MIN_ROWS and 2 * columns > 3 * rows
    for iterate in (_twice, _twice, _once) if in_pairs else (_once,) * 5:
        x_SRC = iterate(x_SRC)
    return x_SRC


def _once(x_SRC: Tensor) -> Tensor:
    return torch.baddbmm(x_SRC, _z_less_a(x_SRC @ x_SRC.mT), x_SRC, beta=_A)


def _twice(x_SRC: Tensor) -> Tensor:
    gram_SRR = x_SRC @ x_SRC.mT
    first_SRR = _z_less_a(gram_SRR)
    gram_SRR = torch.baddbmm(gram_SRR, gram_SRR, first_SRR, beta=_A)
    gram_SRR = torch.baddbmm(gram_SRR, first_SRR, gram_SRR, beta=_A)
    second_SRR = _z_less_a(gram_SRR)
    both_SRR = gram_SRR.copy_(first_SRR).add_(second_SRR).baddbmm_(second_SRR, first_SRR, beta=_A)
    return torch.baddbmm(x_SRC, both_SRR, x_SRC, beta=_A * _A)


def _z_less_a(gram_SRR: Tensor) -> Tensor:
    """Products take `a` as their `beta`: on a diagonal of 16 bits it would drown the rest."""
    return torch.baddbmm(gram_SRR, gram_SRR, gram_SRR, beta=_B, alpha=_C)


class _HasWeights(Protocol):
    @property
    def weights(self) -> Tensor: ...


M = TypeVar("M", bound=_HasWeights)


class MuonSteps(torch.optim.Optimizer, ABC, Generic[M]):
    """Muon, apart from how weights and momentum are stored. M is one matrix with its gradient and its momentum."""

    def __init__(self, group: dict[str, Any], dtype: torch.dtype, ranks: Ranks) -> None:
        super().__init__([group], {key: value for key, value in group.items() if key != "params"})
        self._dtype, self._ranks = dtype, ranks

    @abstractmethod
    def _begin(self, group: dict[str, Any]) -> tuple[list[M], list[M]]:
        """Begins a step. Returns the matrices that all ranks step together, and those that only this one has."""

    @abstractmethod
    def _nesterov(self, stack: Sequence[M], momentum: float, *, is_own: bool) -> Tensor | None:
        """The whole matrices that are to be orthogonalised, [S, R, C]; None in another rank's turn."""

    @abstractmethod
    def _subtract(self, stack: Sequence[M], steps_SRC: Tensor, rate: float, group: dict[str, Any]) -> None:
        """Ends the step of a stack."""

    def _computes_on(self, weights: Tensor) -> str:
        return weights.device.type

    def step(self, closure: Callable[[], float] | None = None) -> Any:
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for group in self.param_groups:
            # Autocast would change the type of the products, if a loop steps inside it.
            with torch.no_grad(), torch.autocast(self._computes_on(group["params"][0]), enabled=False):
                for matrices, ranks in zip(self._begin(group), (self._ranks, ALONE), strict=True):
                    stacks = _stacks(matrices)
                    for first in range(0, len(stacks), ranks.count):
                        self._step_turn(stacks[first : first + ranks.count], group, ranks)
        return loss

    def _step_turn(self, stacks: Sequence[Sequence[M]], group: dict[str, Any], ranks: Ranks) -> None:
        """Steps one stack for each rank; the last ranks may have none."""
        own_SRC: Tensor | None = None
        for number, stack in enumerate(stacks):
            if (ahead_SRC := self._nesterov(stack, group["momentum"], is_own=number == ranks.number)) is not None:
                own_SRC = normalise(ahead_SRC, self._dtype)
            del ahead_SRC
        if own_SRC is not None:
            own_SRC = orthogonalise(own_SRC)
        for number, stack in enumerate(stacks):
            rows, columns = sorted(stack[0].weights.shape)
            if own_SRC is not None and number == ranks.number:
                steps_SRC = own_SRC
            else:
                kind = self._computes_on(stack[0].weights)
                steps_SRC = torch.empty((len(stack), rows, columns), dtype=self._dtype, device=kind)
            stop_if_another_failed(ranks)
            ranks.copy([steps_SRC], number)
            self._subtract(stack, steps_SRC, group["lr"] * _RMS * math.sqrt(columns), group)


class _Matrix(NamedTuple):
    weights: Tensor
    gradient: Tensor
    momentum: Tensor


class Muon(MuonSteps[_Matrix]):
    """For the matrices between embeddings and head. Parameters without a gradient are skipped."""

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
        """
        Args:
            dtype: of the products; weights and momentum keep their own.
            ranks: those that have replicas or shards of the matrices. All of them step at the same time.
        """
        group = {"params": list(matrices), "lr": lr, "weight_decay": weight_decay, "momentum": momentum}
        super().__init__(group, dtype, ranks)

    def _begin(self, group: dict[str, Any]) -> tuple[list[_Matrix], list[_Matrix]]:
        found = [_Matrix(each, each.grad, self._momentum_of(each)) for each in group["params"] if each.grad is not None]
        if not found:
            return [], []
        weights, gradients, momenta = ([local(each) for each in column] for column in zip(*found, strict=True))
        _foreach._foreach_lerp_(momenta, gradients, 1 - group["momentum"])
        _foreach._foreach_mul_(weights, 1 - group["lr"] * group["weight_decay"])
        shared: list[_Matrix] = []
        own: list[_Matrix] = []
        for matrix in found:
            if matrix.weights.ndim == 2:
                shared.append(matrix)
            else:  # FSDP gives each rank whole experts
                experts = map(_Matrix, *(local(each).unbind() for each in matrix))
                (own if is_shard(matrix.weights) else shared).extend(experts)
        return shared, own

    def _momentum_of(self, parameter: Tensor) -> Tensor:
        state = self.state[parameter]
        if "momentum_buffer" not in state:
            state["momentum_buffer"] = torch.zeros_like(parameter)
        return state["momentum_buffer"]

    def _nesterov(self, stack: Sequence[_Matrix], momentum: float, *, is_own: bool) -> Tensor | None:
        if not is_own and not is_shard(stack[0].weights):  # the rank whose turn it is needs this one's shards
            return None
        ahead = _foreach._foreach_lerp([each.gradient for each in stack], [each.momentum for each in stack], momentum)
        gathered = [transpose_if_tall(each, each) for each in map(whole, ahead)]
        return torch.stack(gathered) if is_own else None

    def _subtract(self, stack: Sequence[_Matrix], steps_SRC: Tensor, rate: float, group: dict[str, Any]) -> None:
        weights = [each.weights for each in stack]
        steps = [own_part(transpose_if_tall(step, of), of) for step, of in zip(steps_SRC, weights, strict=True)]
        _foreach._foreach_add_([local(each) for each in weights], steps, alpha=-rate)


def scratch_bytes(optimizer: torch.optim.Optimizer) -> int:
    """The most memory that Muon's step takes besides its states; 0 for an optimizer without Muon."""
    by_size: dict[int, int] = defaultdict(int)
    for group in optimizer.param_groups:
        for each in group["params"] if "momentum" in group else ():
            by_size[math.prod(each.shape[-2:])] += each.numel()
    return max((muon_bytes(size, total) for size, total in by_size.items()), default=0)


def _stacks(matrices: Sequence[M]) -> list[list[M]]:
    by_shape: dict[tuple[int, ...], list[M]] = defaultdict(list)
    for matrix in matrices:
        by_shape[tuple(sorted(matrix.weights.shape))].append(matrix)
    stacks: list[list[M]] = []
    for shape, equals in by_shape.items():
        most = max(1, MUON_STACK_ELEMENTS // math.prod(shape))
        stacks += [equals[first : first + most] for first in range(0, len(equals), most)]
    return stacks


def transpose_if_tall(matrix: Tensor, weights: Tensor) -> Tensor:
    """The matrix, transposed if the weights have more rows than columns."""
    return matrix.mT if weights.shape[0] > weights.shape[1] else matrix
