"""The outer optimizers, which move the Shared Base by a round's mean update, with the same bits on every CPU.

The bits agree because every operation is a multiplication, addition, subtraction, division or square root in float32.
IEEE 754 rounds each of these correctly, so vector width and alignment make no difference, and none are fused into a
multiply-add. Constants are computed with the same operations in Python floats, and rounded to float32 once. They never
use `pow`, which differs between C libraries. The rules are elementwise, so they can be applied chunk by chunk.

The loops are compiled C if the build had a compiler (`_outer.c`), and numpy otherwise (`fallback/outer.py`).

In the formulas, g is the mean update, which serves as the gradient, and t is the round number. Under a *constant*
schedule a rule uses its own settings. Under an *adaptive* one, each round's commit record holds an `OuterStep`, which
`NesterovRule` follows. Shapes: N elements of the slice at hand, V state vectors.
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
from swarm.vector.optimizer_settings import OptimizerSettings

_SUBNORMAL = 1e-310


if not TYPE_CHECKING:
    with suppress(ImportError):
        from swarm.vector import _outer

        if hasattr(_outer, "HAS_CHECKSUMS"):  # a module that was compiled from older sources may lack this
            loops = _outer


class OuterStep(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The constants of one round, as its record states them.

    Most belong to an adaptive schedule (`swarm.chain.schedule`). A declared optimizer (`swarm.chain.declared_step`)
    uses the last three, and a `fade` of 0 for a round without a step.
    """

    lr: float = 1.0
    """The outer learning rate."""
    momentum: float = 0.0
    """The factor by which the momentum decays."""
    momentum_weight: float = 0.0
    """The weight of the momentum in the step."""
    fade: float = 1.0
    """A further factor on that weight, which falls as the learning rate decays."""
    inner_lr_factor: float = 1.0
    """The factor for the trainers' learning rate from this record on."""
    weight_decay_share: float = 1.0
    """The factor for the trainers' weight decay from this record on."""
    max_inner_lag: float | None = msgspec.field(default=None, name="most_inner_lag")
    """The maximum number of steps by which the trainers' own momentum may delay a gradient."""
    level: float = 1.0
    """The gain from which the next round's may rise. It is below 1 for a while after a rejected round."""
    tokens: int = 0
    """The run's tokens so far, including this round's."""
    optimizer: OptimizerSettings | None = None
    """The settings of the declared optimizer."""
    optimizer_steps: int = 0
    """Its steps since it got its algorithms and parameter groups, including this round's."""
    global_steps: int = 0
    """Its steps since the run began, including this round's."""


class OuterRule(ABC):
    """An outer optimizer. It holds only its settings, and the caller keeps its state vectors."""

    vectors: int
    """The number of state vectors besides the base."""
    state_dtype: DType = FLOAT32

    @property
    def dtypes(self) -> tuple[DType, ...]:
        """The type of the base, followed by that of each state vector."""
        return (FLOAT32,) + (self.state_dtype,) * self.vectors

    def zero_state(self, elements: int) -> Vectors:
        """Return the state vectors before the first step."""
        return tuple(np.zeros(elements, self.state_dtype) for _ in range(self.vectors))

    def from_element(self, start: int) -> OuterRule:
        """Return the rule for a slice that begins at this element of the model. Most rules treat all elements alike."""
        return self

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
        """Apply one outer step to a slice of the state, and return the checksums of the new base and state vectors.

        Args:
            base_N: The slice of the base.
            state_VN: The same slice of each state vector.
            mean_N: The mean update. It is only read, unless the new base shares its memory, which is allowed.
            round_number: The number of this step, counted from 1.
            into: Where to write the new base and state vectors. By default, they are updated in place.
            peers: The effective number of peers in the mean (`swarm.vector.weights.effective_peers`).
            scheduled: The round's constants, if the schedule is adaptive.

        Raises:
            TapestryError: This thread flushes subnormal numbers to zero, as libraries built with -ffast-math make it.
        """
        before = (base_N, *state_VN)
        after = into if into else before
        assert round_number >= 1, round_number
        for vector_N, dtype in zip((*before, *after), 2 * self.dtypes, strict=True):
            assert (vector_N.dtype, vector_N.shape) == (dtype, before[0].shape), (vector_N.dtype, vector_N.shape)

        # Testing one of Python's floats is enough, because a CPU has a single switch for those and for float32.
        if not _SUBNORMAL * 0.5 > 0:
            raise TapestryError(
                "this thread flushes subnormal numbers to zero, so its base would drift from the swarm's: "
                "unload the library that turned this on, or call torch.set_flush_denormal(False)"
            )
        return self._apply(mean_N, before, after, round_number, peers, scheduled)

    @abstractmethod
    def _apply(
        self,
        mean_N: Mean,
        before: Vectors,
        after: Vectors,
        round_number: int,
        peers: float,
        scheduled: OuterStep | None,
    ) -> list[int]:
        """Implement `step`, reading the base and state from `before` and writing them to `after`."""


class NesterovRule(OuterRule):
    """SGD with Nesterov momentum, which is DiLoCo's outer optimizer (arXiv 2311.08105).

        m = momentum * m + g
        base -= lr * (g + fade * weight * m)

    Under a constant schedule, `fade` is 1 and `weight` equals the momentum. Without momentum there is no state. If m is
    kept in bfloat16, it is rounded only when it is stored, and the base uses its unrounded value.

    A mean of more updates has less noise, and so allows a longer step. If `full_lr_peers` is set, the learning rate is
    1 for a lone peer, and changes linearly until it reaches `lr` at that many peers.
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
        self._lr = lr
        self._full_lr_peers = full_lr_peers
        self._momentum = momentum

    def rate(self, peers: float) -> float:
        """Return the learning rate for a mean of this many effective peers."""
        if max(1.0, peers) >= self._full_lr_peers:
            return self._lr
        return 1 + (self._lr - 1) * max(0.0, peers - 1) / (self._full_lr_peers - 1)

    def _apply(
        self,
        mean_N: Mean,
        before: Vectors,
        after: Vectors,
        round_number: int,
        peers: float,
        scheduled: OuterStep | None,
    ) -> list[int]:
        lr = self.rate(peers)
        if not self.vectors:  # There is no momentum.
            return loops.descend(mean_N, before, after, _to_float32(lr))

        if scheduled is None:
            momentum = self._momentum
            momentum_weight = self._momentum
        elif peers != 0:
            lr = min(lr, scheduled.lr)  # a chunk may have fewer contributors than its round
            momentum = scheduled.momentum
            momentum_weight = scheduled.fade * scheduled.momentum_weight
        else:
            # Nobody has contributed to this chunk, so its base stays as it is, and its momentum only decays.
            lr = 1.0
            momentum = scheduled.momentum
            momentum_weight = 0.0
        return loops.nesterov(mean_N, before, after, _to_float32(lr, momentum, momentum_weight))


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
        self._lr = lr
        self._betas = (beta1, beta2)
        self._eps = eps
        self._weight_decay = weight_decay

    def _apply(
        self,
        mean_N: Mean,
        before: Vectors,
        after: Vectors,
        round_number: int,
        peers: float,
        scheduled: OuterStep | None,
    ) -> list[int]:
        return step_adamw(
            mean_N,
            before,
            after,
            round_number,
            lr=self._lr,
            betas=self._betas,
            eps=self._eps,
            weight_decay=self._weight_decay,
        )


def step_adamw(
    mean_N: Mean,
    before: Vectors,
    after: Vectors,
    step_number: int,
    *,
    lr: float,
    betas: tuple[float, float],
    eps: float,
    weight_decay: float,
) -> list[int]:
    """Make the step of `AdamWRule`, and return the checksums of the vectors in `after`."""
    beta1, beta2 = betas
    root_correction2 = math.sqrt(1.0 - _power(beta2, step_number))
    step_size = lr / (1.0 - _power(beta1, step_number))
    decay_factor = 1.0 - lr * weight_decay
    constants = _to_float32(beta1, 1.0 - beta1, beta2, 1.0 - beta2, root_correction2, eps, step_size, decay_factor)
    return loops.adamw(mean_N, before, after, constants)


@lru_cache(64)
def _to_float32(*constants: float) -> Vector:
    with np.errstate(all="ignore"):  # the error settings of a trainer's process must not make the step fail
        return np.array(constants, np.float32)


def _power(base: float, exponent: int) -> float:
    """Return `base ** exponent` by repeated squaring, which unlike `pow` gives the same bits with every C library."""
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
