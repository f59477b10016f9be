"""Steps the inner optimizer with a batch's gradients: unscales them, clips them, and updates the weights.

A gradient whose norm is not finite is dropped: the step counts, and changes nothing. Fused optimizers skip such a step
on the device itself, so nothing has to wait for the norm.

A step that runs out of memory may have moved some weights and not others. That is no worse than a step with a noisy
gradient, as long as all replicas stay equal.
"""

import math
from typing import Any

import torch
from torch import Tensor, nn

from peers.machine.accelerator import Device
from peers.machine.device import NoMemoryError
from peers.training.attempts import attempt, clean_up, require_room
from peers.training.inner_optimizer import make_states, trained
from peers.training.lean.optimizer import LeanOptimizer
from peers.training.muon import scratch_bytes
from peers.training.sharding import is_sharded, local, whole
from swarm.charter.manifest import Training
from swarm.diloco.ranks import ALONE, Ranks
from swarm.vector.corrected import correction_of


class Updater:
    """One model's inner optimizer, with all that surrounds its step."""

    def __init__(
        self,
        model: nn.Module,
        inner: torch.optim.Optimizer,
        training: Training,
        device: Device,
        scaler: Any = None,
        ranks: Ranks = ALONE,
    ) -> None:
        """`scaler` is the one that scales the gradients, if any."""
        self._model: Any = model
        self._inner: Any = inner
        self._training = training
        self._device = device
        self._scaler: Any = scaler or torch.amp.GradScaler(device.kind, enabled=False)
        self._ranks = ranks
        self._moves_weights = training.mode != "gradient"
        """In mode `gradient` the gradients themselves are the update."""
        self._is_finite: Tensor | bool = True
        self._were_made: list[Tensor | bool] = []

    def make_states(self) -> None:
        """Allocates the optimizer's states if it has none, so that passes see the memory that is really left.

        Raises:
            NoMemoryError: weights, gradients and states do not fit together.
        """
        if self._inner.state or not self._moves_weights:
            return
        what = "the optimizer's state"
        self._require_room_for_muon(what, 2 * sum(local(each).nbytes for each in trained(self._model)))
        if (failed := attempt(lambda: make_states(self._inner), self._ranks)) is not None:
            self._inner.state.clear()
            clean_up(self._model)
            raise NoMemoryError(what, self._device, failed.cause)

    def step(self, loss: Tensor | None = None) -> bool:
        """Steps if the gradients and their loss [] are finite. Returns False if the batch needs a smaller fp16 scale.

        Raises:
            NoMemoryError: the step did not fit.
        """
        what, loss = "the optimizer's step", torch.zeros(()) if loss is None else loss
        self._require_room_for_muon(what, 0)
        scale = self._scaler.get_scale()
        step = self._step_lean if isinstance(self._inner, LeanOptimizer) else self._step
        if (failed := attempt(lambda: step(loss), self._ranks)) is not None:
            self._scaler.update(scale)  # or it would refuse to unscale again
            clean_up(self._model)
            self._make_replicas_equal()
            raise NoMemoryError(what, self._device, failed.cause)
        if scale > 1 and not self._is_finite and math.isfinite(loss):
            return False
        self._were_made.append(self._is_finite)
        return True

    def were_made(self) -> list[bool]:
        """For each step since the last call, whether it was made. Waits for the device."""
        made, self._were_made = self._were_made, []
        return [bool(each) for each in made]

    def _step(self, loss: Tensor) -> None:
        self._scaler.unscale_(self._inner)
        # A walk through the model's modules costs a small model a noticeable part of its step.
        parameters = [each for group in self._inner.param_groups for each in group["params"] if each.grad is not None]
        whole_norm = whole(nn.utils.get_total_norm([each.grad for each in parameters]))
        self._is_finite = is_finite = (loss.isfinite() & whole_norm.isfinite()).detach()
        if most := self._training.recipe.max_grad_norm:
            nn.utils.clip_grads_with_norm_(parameters, most, whole_norm)
        if self._moves_weights and getattr(self._inner, "_step_supports_amp_scaling", False):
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
        """Unscaling and clipping become one factor, so that the bfloat16 gradients are only read."""
        norm = self._inner.gradient_norm()
        factor = torch.ones_like(norm)
        if self._scaler.is_enabled():
            factor /= self._scaler.get_scale()
            holder = torch.zeros_like(norm)
            holder.grad = norm
            self._scaler.unscale_(torch.optim.Optimizer([holder], {}))  # thereby the scaler learns of an overflow
        self._is_finite = (loss.isfinite() & norm.isfinite()).detach()
        if most := self._training.recipe.max_grad_norm:
            factor *= (most / (norm + 1e-6)).clamp(max=1)  # as torch's clipping
        if self._is_finite:
            self._inner.step_with(factor)
        self._scaler.update()

    def _require_room_for_muon(self, what: str, besides_bytes: int) -> None:
        """Among ranks Muon has collectives, in which the others would wait for one that has failed."""
        if self._ranks.count > 1 and (size_bytes := scratch_bytes(self._inner)):
            require_room(what, besides_bytes + size_bytes, self._device, self._ranks)

    def _make_replicas_equal(self) -> None:
        if is_sharded(self._model):
            return
        for parameter in trained(self._model):
            state = self._inner.state.get(parameter, {})
            held = (parameter.detach(), correction_of(parameter), *state.values())
            self._ranks.copy([each for each in held if isinstance(each, Tensor)])
            state.update({key: self._ranks.broadcast(each) for key, each in state.items() if isinstance(each, int)})
