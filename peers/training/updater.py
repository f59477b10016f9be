"""Applies a batch's gradients to the weights with the inner optimizer, and copes with overflows and a lack of memory.

With several devices, each has its own process (*rank*), which holds either a whole *replica* of the model or an FSDP
shard. A *lean* model has bfloat16 weights and gradients, and an optimizer of its own (`peers.training.lean`).
"""

import math
from typing import Any

import torch
from torch import Tensor, nn

from peers.machine.accelerator import Device
from peers.machine.device import NoMemoryError
from peers.training.attempts import attempt, clean_up, reserve_memory
from peers.training.inner_optimizer import make_states, trained_parameters
from peers.training.lean.optimizer import LeanOptimizer
from peers.training.muon import scratch_bytes
from peers.training.sharding import is_sharded, local, whole
from swarm.charter.manifest import Training
from swarm.diloco.ranks import ALONE, Ranks
from swarm.vector.corrected import correction_of

_CLIP_EPSILON = 1e-6
"""What torch's clipping adds to the norm before it divides."""


class Updater:
    """Steps the inner optimizer with a batch's gradients: it unscales them, clips them, and updates the weights.

    A gradient whose norm is not finite is dropped, so the step counts but changes nothing. Fused optimizers skip such a
    step on the device itself, so nothing has to wait for the norm.

    A step that runs out of memory may have moved some weights and not others. That is no worse than a step with a noisy
    gradient, as long as all replicas stay equal.
    """

    def __init__(
        self,
        model: nn.Module,
        inner: torch.optim.Optimizer,
        training: Training,
        device: Device,
        scaler: Any = None,
        ranks: Ranks = ALONE,
    ) -> None:
        """`scaler` is the `GradScaler` that scaled the gradients, if any."""
        self._model: Any = model
        self._inner: Any = inner
        self._training = training
        self._device = device
        self._scaler: Any = scaler or torch.amp.GradScaler(device.kind, enabled=False)
        self._ranks = ranks
        # In mode `gradient`, the gradients themselves are the update.
        self._moves_weights = training.mode != "gradient"
        self._is_finite: Tensor | bool = True
        """Whether the last step's loss and gradients were finite. It stays a tensor, since reading it would wait."""
        self._step_outcomes: list[Tensor | bool] = []
        self._scale_before_batch: float | None = None
        """The loss scale with which the current batch began, while that is repeated with smaller ones."""

    def make_states(self) -> None:
        """Allocate the optimizer's states if it has none, so that passes see the memory that is really left.

        Raises:
            NoMemoryError: Weights, gradients and states do not fit together.
        """
        if self._inner.state or not self._moves_weights:
            return

        what = "the optimizer's state"
        weights_bytes = sum(local(parameter).nbytes for parameter in trained_parameters(self._model))
        self._reserve_memory_for_muon(what, other_bytes=2 * weights_bytes)
        failure = attempt(lambda: make_states(self._inner), self._ranks)
        if failure is not None:
            self._inner.state.clear()
            clean_up(self._model)
            raise NoMemoryError(what, self._device, failure.cause)

    def step(self, loss: Tensor | None = None) -> bool:
        """Step if the gradients and their loss [] are finite.

        Returns:
            False if fp16 overflowed, and the batch must be repeated with the scaler's smaller scale.

        Raises:
            NoMemoryError: The step did not fit.
        """
        what = "the optimizer's step"
        if loss is None:
            loss = torch.zeros(())
        self._reserve_memory_for_muon(what, other_bytes=0)

        scale = self._scaler.get_scale()
        step = self._step_lean if isinstance(self._inner, LeanOptimizer) else self._step
        failure = attempt(lambda: step(loss), self._ranks)
        if failure is not None:
            self._scaler.update(scale)  # or it would refuse to unscale again
            clean_up(self._model)
            self._make_replicas_equal()
            raise NoMemoryError(what, self._device, failure.cause)

        # A finite loss with an infinite gradient means that fp16's loss scale was too large.
        has_overflowed = scale > 1 and not self._is_finite and math.isfinite(loss)
        scale_before_batch = self._scale_before_batch or scale
        if has_overflowed:
            self._scale_before_batch = scale_before_batch
            return False

        self._scale_before_batch = None
        if self._scaler.is_enabled() and not self._is_finite:
            # No scale has helped, and a lower one would only make the gradients of later batches underflow.
            self._scaler.update(scale_before_batch)
        self._step_outcomes.append(self._is_finite)
        return True

    def has_made_last_step(self) -> bool:
        """Return whether the last step was made, and not skipped. This waits for the device."""
        return bool(self._is_finite)

    def merge_repeated_step(self) -> None:
        """Count the last two steps as one, because the second has repeated the batch of the first."""
        del self._step_outcomes[-2]

    def pop_step_outcomes(self) -> list[bool]:
        """Return, for each step since the last call, whether it was made or skipped. This waits for the device."""
        outcomes = self._step_outcomes
        self._step_outcomes = []
        return [bool(outcome) for outcome in outcomes]

    def _step(self, loss: Tensor) -> None:
        """Step a float32 model."""
        self._scaler.unscale_(self._inner)
        # The groups are read because a walk through the modules costs a small model a noticeable part of its step.
        parameters: list[Any] = []
        for group in self._inner.param_groups:
            parameters += [parameter for parameter in group["params"] if parameter.grad is not None]
        norm = whole(nn.utils.get_total_norm([parameter.grad for parameter in parameters]))
        is_finite = (loss.isfinite() & norm.isfinite()).detach()
        self._is_finite = is_finite

        max_norm = self._training.recipe.max_grad_norm
        if max_norm and not _is_known_to_be_within(norm, max_norm):
            nn.utils.clip_grads_with_norm_(parameters, max_norm, norm)

        # Torch's fused optimizers skip their step if `found_inf` is set, which is how `GradScaler` talks to them.
        skips_on_device = getattr(self._inner, "_step_supports_amp_scaling", False)
        if self._moves_weights and skips_on_device:
            self._inner.found_inf = (~is_finite).float()
            try:
                self._inner.step()
            finally:
                del self._inner.found_inf
        elif not is_finite:
            self._model.zero_grad(set_to_none=True)
        elif self._moves_weights:
            self._inner.step()
        self._scaler.update()

    def _step_lean(self, loss: Tensor) -> None:
        """Step a lean model. Unscaling and clipping become one factor, so that the bfloat16 gradients are only read."""
        norm = self._inner.gradient_norm()
        factor = torch.ones_like(norm)
        if self._scaler.is_enabled():
            factor /= self._scaler.get_scale()
            # Unscale the norm in place as if it were a gradient, so that the scaler learns of an overflow.
            holder = torch.zeros_like(norm)
            holder.grad = norm
            self._scaler.unscale_(torch.optim.Optimizer([holder], {}))
        self._is_finite = (loss.isfinite() & norm.isfinite()).detach()

        max_norm = self._training.recipe.max_grad_norm
        if max_norm:
            factor *= (max_norm / (norm + _CLIP_EPSILON)).clamp(max=1)
        if self._is_finite:
            self._inner.step_with(factor)
        self._scaler.update()

    def _reserve_memory_for_muon(self, what: str, other_bytes: int) -> None:
        """Reserve Muon's scratch memory, because ranks would wait in its collectives for one that has failed."""
        if self._ranks.count <= 1:
            return
        muon_bytes = scratch_bytes(self._inner)
        if muon_bytes:
            reserve_memory(what, other_bytes + muon_bytes, self._device, self._ranks)

    def _make_replicas_equal(self) -> None:
        """Copy the first rank's weights and states to all others, after a step that some may have half done."""
        if is_sharded(self._model):
            return
        for parameter in trained_parameters(self._model):
            state = self._inner.state.get(parameter, {})
            values = (parameter.detach(), correction_of(parameter), *state.values())
            self._ranks.copy([value for value in values if isinstance(value, Tensor)])
            for key, value in list(state.items()):
                if isinstance(value, int):
                    state[key] = self._ranks.broadcast(value)


def _is_known_to_be_within(norm: Tensor, max_norm: float) -> bool:
    """Return whether clipping would multiply by 1, as far as that can be known without a wait."""
    # To read the norm, a GPU would have to wait, and a fake tensor has no value.
    is_readable = norm.is_cpu and type(norm) is Tensor
    return is_readable and bool(max_norm / (norm + _CLIP_EPSILON) >= 1)
