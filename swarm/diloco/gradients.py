"""Collects a loop's gradients for its next update, in a run of mode `gradient`.

The loop's optimizer makes no steps there. Instead, every node makes one step on the mean of all peers' gradients, so
the Shared Base stays bit-identical. If the run's optimizer is *declared*, that step has the settings which the loop's
optimizer had when the gradients were collected (`declaration.py`), and the update of a buffer is its change. Otherwise
the charter fixes the optimizer.

Each peer's `GradScaler` has its own scale. After an overflow, that peer sends its next batch while the others wait.

Shapes: N elements of the model, n of one tensor.
"""

import logging
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from swarm.diloco.declaration import declare, find_difference
from swarm.diloco.optimizer_list import OptimizerList, hookable_parts
from swarm.errors import UsageError
from swarm.node.training.messages import Base
from swarm.vector.flatten import TensorSpan, gather
from swarm.vector.grid import Readable, Vector, Writable

_log = logging.getLogger("tapestry")
_LATE_STEPS_WARNING = 3
"""After this many steps in a row without its gradients, a loop is evidently too slow."""


class GradientSum:
    """The gradients of the steps since the last update.

    Args:
        inner: The loop's optimizer.
        weights: The tensors of the run's vector.
        declares_optimizer: Whether the run applies the settings of `inner`.

    Raises:
        UsageError: The run cannot make that optimizer's step.
    """

    def __init__(
        self, inner: torch.optim.Optimizer, weights: Sequence[TensorSpan], *, declares_optimizer: bool
    ) -> None:
        _refuse_opacus(inner)
        self._inner = inner
        self._weights = weights
        self._sum_N = np.zeros(weights[-1].stop, np.float32)
        self.settings = declare(inner, weights) if declares_optimizer else None
        """The optimizer's settings at the last step, or None if the charter fixes the optimizer."""
        self._has_gradients = False
        """Whether the step under way has added any."""
        self._intercepted: set[int] = set()
        """The ids of the parameters whose optimizer the loop has stepped itself, in the step under way."""
        self._hidden: list[tuple[Tensor, Tensor]] = []
        """Parameters and their gradients, while the loop's own call of `step` must not see those."""

        self.global_step = 0
        """The optimizer steps in the newest base."""
        self._late_steps = 0
        self._has_warned_of_lateness = False
        self._has_warned_of_settings = False

        parts: list[Any] = hookable_parts(inner)
        for part in parts:
            part._opt_called = True  # or a scheduler would warn that it was stepped before its optimizer
            if part._optimizer_step_post_hooks:
                _log.warning("this run averages gradients, so what your optimizer's hooks do to the weights is lost")

    def intercept_step(self, optimizer: torch.optim.Optimizer, *, has_closure: bool) -> None:
        """Add the gradients of an optimizer that the loop steps itself, and hide them so that it moves nothing.

        Raises:
            UsageError: The step has a closure, so its gradients do not exist yet.
        """
        if has_closure:
            raise UsageError(
                "this run averages gradients: give the closure to the step of the optimizer that run.wrap has returned"
            )
        stepped = _parameter_ids(optimizer)
        self._intercepted |= stepped
        # A GradScaler leaves it to a fused optimizer to unscale the gradients, and to skip an overflow.
        if not getattr(optimizer, "found_inf", False):
            scale = getattr(optimizer, "grad_scale", None)
            self._add(stepped, 1.0 if scale is None else float(scale))

        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self._hidden.append((parameter, parameter.grad))
                    parameter.grad = None

    def restore_gradients(self) -> None:
        """Give back what `intercept_step` has hidden, because a loop may read its gradients after a step."""
        for parameter, gradient in self._hidden:
            parameter.grad = gradient
        self._hidden.clear()

    def end_step(self) -> bool:
        """Add the gradients of a step, and return whether it had any. One without would only dilute the mean."""
        if self.settings is None:  # the charter's optimizer steps all parameters, whichever the loop's has
            self._add({id(span.whole) for span in self._weights} - self._intercepted, scale=1.0)
        elif not self._intercepted:
            self._add(_parameter_ids(self._inner), scale=1.0)
        had_gradients = self._has_gradients
        self._has_gradients = False
        self._intercepted.clear()
        return had_gradients

    def _add(self, parameter_ids: set[int], scale: float) -> None:
        """Add the gradients of the given parameters."""
        if self.settings is not None:
            self.settings = declare(self._inner, self._weights)

        for span in self._weights:
            gradient = span.whole.grad
            if gradient is not None and id(span.whole) in parameter_ids:
                gradient_n = _flat_values(gradient.to_dense())
                gradient_n /= np.float32(scale)
                self._sum_N[span.start : span.stop] += gradient_n
                self._has_gradients = True

    def write_update(self, update_N: Writable, steps: int, base_N: Readable) -> None:
        """Write the mean gradient of the steps, and how the buffers have changed since the base."""
        self._sum_N /= np.float32(max(1, steps))
        if self.settings is not None:
            for span in self._weights:
                if not isinstance(span.whole, nn.Parameter):
                    self._sum_N[span.start : span.stop] = base_N[span.start : span.stop] - _flat_values(span.tensor)
        update_N[:] = self._sum_N

    def clear(self) -> None:
        """Start a new sum."""
        self._sum_N[:] = 0

    def on_base(self, base: Base, *, warns: bool) -> None:
        """Note the step that has led to a new base, and if `warns`, tell the user if it was not the loop's own."""
        step = base.outer_step
        last_global_step = self.global_step
        self.global_step = 0 if step is None else step.global_steps
        if not warns or self.global_step <= last_global_step:
            return
        assert step is not None and step.optimizer is not None and self.settings is not None, "steps are declared"

        if base.account.counted_round == base.round - 1:
            self._late_steps = 0
            self._warn_of_difference(find_difference(self.settings, step.optimizer))
        else:
            self._late_steps += 1
            self._warn_if_too_slow()

    def _warn_of_difference(self, difference: str | None) -> None:
        if difference is None or self._has_warned_of_settings:
            return
        self._has_warned_of_settings = True
        _log.warning(
            "step %d was made with %s, because the run takes the median of its peers' settings. Give all loops the "
            "same optimizer, and compute schedules from optimizer.global_step. Further differences are not reported",
            self.global_step,
            difference,
        )

    def _warn_if_too_slow(self) -> None:
        if self._late_steps < _LATE_STEPS_WARNING or self._has_warned_of_lateness:
            return
        self._has_warned_of_lateness = True
        _log.warning(
            "the run has made %d steps in a row without this loop's gradients, which came too late. Lower its batch "
            "size, and pass that to optimizer.report",
            self._late_steps,
        )


def _refuse_opacus(inner: torch.optim.Optimizer) -> None:
    parts = inner.parts if isinstance(inner, OptimizerList) else (inner,)
    if any(hasattr(part, "noise_multiplier") for part in parts):
        raise UsageError(
            "this run averages gradients and never steps your optimizer, so Opacus would neither clip them nor add its "
            "noise: join a run of mode `diloco`"
        )


def _parameter_ids(optimizer: torch.optim.Optimizer) -> set[int]:
    return {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}


def _flat_values(tensor: Tensor) -> Vector:
    values_n = np.empty(tensor.numel(), np.float32)
    gather({"values": tensor}, values_n)
    return values_n
