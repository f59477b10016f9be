"""The outer step: moves the Shared Base by the mean update of a round, with the same bits on every CPU.

The rules work elementwise on slices, so going chunk by chunk gives the same bits as the whole vector at once.

Why the bits agree everywhere: every operation is a multiply, add, subtract, divide or square root in float32. IEEE 754
rounds each of them correctly, so lane width and alignment make no difference. None are fused into a multiply-add.
Constants are computed in Python floats with the same operations and rounded to float32 once. They never use `pow`,
which differs between C libraries.

The loops are compiled C if the build had a compiler (`_outer.c`), and numpy if not (`fallback/outer.py`).
"""

import math
from abc import ABC, abstractmethod
from contextlib import suppress
from functools import lru_cache
from typing import TYPE_CHECKING, Literal

import msgspec
import numpy as np

from swarm.errors import TapestryError
from swarm.vector.fallback import outer as loops
from swarm.vector.fallback.outer import Mean, Vectors
from swarm.vector.grid import BFLOAT16, FLOAT32, DType, Vector

_SUBNORMAL = 1e-310


if not TYPE_CHECKING:
    with suppress(ImportError):
        from swarm.vector import _outer

        if hasattr(_outer, "HAS_CHECKSUMS"):  # a module from before the last `git pull` may lack it
            loops = _outer


class OuterStep(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The constants of one round under an adaptive schedule (`swarm.chain.schedule`), as its record states them."""

    lr: float = 1.0
    momentum: float = 0.0
    momentum_weight: float = 0.0
    fade: float = 1.0
    inner_lr_factor: float = 1.0
    weight_decay_share: float = 1.0
    """The factors for the trainers' rate and weight decay from this record on."""
    most_inner_lag: float | None = None
    """Steps by which the trainers' own momentum may delay a gradient."""
    level: float = 1.0
    """The gain from which the next round's may rise; below 1 for a while after a rejection."""
    tokens: int = 0
    """On record, this round's included."""


class OuterRule(ABC):
    """An outer optimiser."""

    vectors: int
    """State vectors besides the base."""
    state_dtype: DType = FLOAT32

    @property
    def dtypes(self) -> tuple[DType, ...]:
        """Of (base, *state)."""
        return (FLOAT32, *[self.state_dtype] * self.vectors)

    def zero_state(self, elements: int) -> Vectors:
        """The state before the first step."""
        return tuple(np.zeros(elements, self.state_dtype) for _ in range(self.vectors))

    def step(
        self,
        base_N: Vector,
        state_VN: Vectors,
        mean_N: Mean,
        round_number: int,
        into: Vectors | None = None,
        peers: float = math.inf,
        scheduled: OuterStep | None = None,
    ) -> list[int]:
        """Applies one step to `base_N` and `state_VN`, slices of the same chunk, in place. Returns the new checksums.

        With `into`, the new (base, *state) are written there instead. The new base may share the memory of `mean_N`,
        which is only read otherwise. `round_number` counts from 1. `peers` is the effective number of peers in the mean
        (`swarm.vector.weights.effective_peers`). `scheduled` is the round's step, if the schedule is adaptive.

        Raises:
            TapestryError: this thread flushes subnormal numbers to zero. Libraries built with -ffast-math turn that on.
        """
        before = (base_N, *state_VN)
        after = into or before
        assert round_number >= 1, round_number
        for vector_N, dtype in zip((*before, *after), 2 * self.dtypes, strict=True):
            assert (vector_N.dtype, vector_N.shape) == (dtype, before[0].shape), (vector_N.dtype, vector_N.shape)
        if not _SUBNORMAL * 0.5 > 0:  # a CPU has one switch for float32 and for Python's floats
            raise TapestryError(
                "this thread flushes subnormal numbers to zero, so its base would drift from the swarm's: "
                "unload the library that turned this on, or call torch.set_flush_denormal(False)"
            )
        return self._apply(mean_N, before, after, round_number, peers, scheduled)

    @abstractmethod
    def _apply(
        self, mean_N: Mean, before: Vectors, after: Vectors, count: int, peers: float, step: OuterStep | None
    ) -> list[int]: ...


class NesterovRule(OuterRule):
    """SGD with Nesterov momentum, DiLoCo's outer optimiser (arXiv 2311.08105).

    m = momentum * m + g
    base -= lr * (g + fade * weight * m)        under a constant schedule, fade is 1 and weight is the momentum

    Without momentum there is no state. In bfloat16, m is rounded only when it is stored, after the base has used it.

    A mean of more updates has less noise, and allows a longer step. With `full_lr_peers`, the rate is 1 for a lone
    peer, and goes to `lr` in a straight line.
    """

    def __init__(
        self,
        *,
        lr: float,
        momentum: float,
        full_lr_peers: int = 0,
        state_dtype: Literal["float32", "bfloat16"] = "float32",
    ) -> None:
        _check_rate(lr)
        _check_decay("momentum", momentum)
        self.vectors = 1 if momentum else 0
        self.state_dtype = BFLOAT16 if state_dtype == "bfloat16" else FLOAT32
        self._lr, self._full_lr_peers = lr, full_lr_peers
        self._momentum = momentum

    def rate(self, peers: float) -> float:
        """The rate for a mean of so many effective peers."""
        if max(1.0, peers) >= self._full_lr_peers:
            return self._lr
        return 1 + (self._lr - 1) * max(0.0, peers - 1) / (self._full_lr_peers - 1)

    def _apply(
        self, mean_N: Mean, before: Vectors, after: Vectors, count: int, peers: float, step: OuterStep | None
    ) -> list[int]:
        lr = self.rate(peers)
        if not self.vectors:
            constants = (lr,)
        elif step is None:
            constants = lr, self._momentum, self._momentum
        elif peers:  # a chunk may have fewer contributors than its round
            constants = min(lr, step.lr), step.momentum, step.fade * step.momentum_weight
        else:  # without any, its base rests while its momentum ages
            constants = 1.0, step.momentum, 0.0
        return (loops.nesterov if self.vectors else loops.descend)(mean_N, before, after, _rounded(*constants))


class AdamWRule(OuterRule):
    """AdamW (arXiv 1711.05101), bias-corrected by the round number.

    base *= 1 - lr * weight_decay
    m = beta1 * m + (1 - beta1) * g;  v = beta2 * v + ((1 - beta2) * g) * g
    base -= (lr / (1 - beta1**t)) * (m / (sqrt(v) / sqrt(1 - beta2**t) + eps))
    """

    vectors = 2

    def __init__(self, *, lr: float, beta1: float, beta2: float, eps: float, weight_decay: float) -> None:
        _check_rate(lr)
        _check_decay("beta1", beta1)
        _check_decay("beta2", beta2)
        if not (math.isfinite(eps) and np.float32(eps) > 0):
            raise ValueError(f"eps must be a positive float32, got {eps}")
        if not 0 <= lr * weight_decay < 1:
            raise ValueError(f"lr * weight_decay must be in [0, 1), got {lr * weight_decay}")
        self._lr, self._beta1, self._beta2 = lr, beta1, beta2
        self._eps = eps
        self._keep = 1.0 - lr * weight_decay

    def _apply(
        self, mean_N: Mean, before: Vectors, after: Vectors, count: int, peers: float, step: OuterStep | None
    ) -> list[int]:
        beta1, beta2 = self._beta1, self._beta2
        root_correction2 = math.sqrt(1.0 - _power(beta2, count))
        step_size = self._lr / (1.0 - _power(beta1, count))
        constants = _rounded(beta1, 1.0 - beta1, beta2, 1.0 - beta2, root_correction2, self._eps, step_size, self._keep)
        return loops.adamw(mean_N, before, after, constants)


@lru_cache(64)
def _rounded(*constants: float) -> Vector:
    with np.errstate(all="ignore"):  # the error settings of a trainer's process must not decide the step
        return np.array(constants, np.float32)


def _power(base: float, exponent: int) -> float:
    """base ** exponent by squaring: only multiplications, so the same bits under every C library."""
    result = 1.0
    while exponent:
        if exponent & 1:
            result *= base
        base *= base
        exponent >>= 1
    return result


def _check_rate(lr: float) -> None:
    if not (math.isfinite(lr) and lr > 0):
        raise ValueError(f"the outer learning rate must be positive and finite, got {lr}")


def _check_decay(name: str, value: float) -> None:
    if not 0 <= value < 1:
        raise ValueError(f"{name} must be in [0, 1), got {value}")
