"""Computes the gradient of one batch in micro-batches that fit into memory.

A micro-batch that does not fit is halved, and the batch begins again. No sequence is lost, and the gradient is that of
the whole batch (up to the order of additions). The same happens if memory runs out in the optimizer's step before the
step has changed anything: smaller passes leave more room for the optimizer's states. Forward and backward pass run in
the device's precision. fp16 needs scaled gradients: `scaler` scales them, and its `step` undoes that.

If not even one sequence fits, activations are computed twice instead of kept, and the whole batch is tried again.

A gradient whose norm is not finite is dropped: the step counts, and changes nothing. Fused optimizers skip such a step
on the device itself, so nothing has to wait for the norm.

Shapes: B sequences of L tokens each, plus the token to predict.
"""

from collections.abc import Callable
from typing import Any, cast

import torch
from torch import Tensor, nn

from peers.machine.device import DTYPES, Device, Precision, is_out_of_memory, no_memory_for, release_memory
from peers.training.parallel import Smaller
from swarm.diloco.optimizer import SwarmOptimizer
from swarm.diloco.ranks import ALONE, Ranks
from swarm.errors import DeviceError

Loss = Callable[[nn.Module, Tensor], Tensor]
"""Mean loss of a model on tokens [B, L+1]."""


class Accumulator:
    """One model's gradients on one device; `micro_batch` only ever shrinks."""

    def __init__(
        self,
        model: nn.Module,
        loss: Loss,
        device: Device,
        micro_batch: int,
        on_change: Callable[[int, str], None],
        precision: Precision | None = None,
        max_grad_norm: float = 0.0,
        ranks: Ranks = ALONE,
        smaller: Smaller | None = None,
    ) -> None:
        """
        Args:
            micro_batch: sequences to begin with: a whole batch, unless it is known not to fit.
            on_change: called with the new micro-batch and the cause whenever the micro-batch shrinks.
            precision: by default the device's own choice.
            max_grad_norm: the norm that a whole gradient is scaled down to; 0 leaves gradients as they are.
            ranks: the ranks that share every batch evenly.
            smaller: given if each rank has only a part of the model.
        """
        self._model = model
        self._loss = loss
        self._device = device
        self._on_change = on_change
        self.precision: Precision = precision or device.precision
        self.micro_batch = micro_batch
        self.compiled: Loss | None = None
        """The same loss, compiled, for whole micro-batches only: every other size would be compiled anew."""
        self.scaler: Any = self._fresh_scaler()
        self._max_grad_norm = max_grad_norm
        self._ranks = ranks
        self._smaller = smaller
        self._last_loss = torch.zeros(())
        self._were_made: list[Tensor | bool] = []

    def backward(self, tokens_BL: Tensor) -> Tensor:
        """Replaces the model's gradients by those of the mean loss of a batch, and returns that loss [].

        The device may still be computing: reading the number waits for it.

        Raises:
            DeviceError: not even one sequence fits.
        """
        while True:
            cause = ""
            try:
                self._last_loss = self._accumulate(tokens_BL)
            except (RuntimeError, MemoryError) as error:
                if not is_out_of_memory(error):
                    raise
                cause = _first_line(error)
                if self._smaller is not None:  # the other ranks wait in the middle of a layer
                    raise self._smaller.refuse(min(self.micro_batch, len(tokens_BL)), cause) from None
            if not self._ranks.any(is_so=bool(cause)):
                self._add_up()
                return self._last_loss
            cause = cause or "on another device"
            # Outside of the handler: the traceback keeps the tensors of the failed attempt alive.
            self._shrink(min(self.micro_batch, len(tokens_BL)), tokens_BL, cause)

    def step(self, optimizer: torch.optim.Optimizer, tokens_BL: Tensor) -> None:
        """Steps with the gradients that `backward` left of this batch, if they and the loss are finite.

        Raises:
            DeviceError: one sequence fits and the step does not, or memory ran out in the middle of the step.
        """
        while True:
            before = _Untouched(optimizer)
            try:
                self._were_made.append(self._step(optimizer))
                return
            except (RuntimeError, MemoryError) as error:
                if not is_out_of_memory(error):
                    raise
                cause = _first_line(error)
                failure = no_memory_for("the optimiser's step", self._device, error)
            tried = min(self.micro_batch, len(tokens_BL))
            if tried == 1 or self._ranks.count > 1 or not before.still():
                raise failure
            self.scaler = self._fresh_scaler(self.scaler.state_dict())  # the old one would not unscale again
            self._shrink(tried, tokens_BL, f"in the optimiser's step: {cause}")
            self.backward(tokens_BL)

    def tell(self, reason: str) -> None:
        """Reports the micro-batch, with a reason."""
        self._on_change(self.micro_batch, reason)

    def were_made(self) -> list[bool]:
        """For each step since the last call, whether it was made. Waits for the device."""
        made, self._were_made = self._were_made, []
        return [bool(each) for each in made]

    def _step(self, optimizer: torch.optim.Optimizer) -> Tensor | bool:
        """Whether the step was made; the device may still have to find out."""
        self.scaler.unscale_(optimizer)
        parameters = [parameter for parameter in self._model.parameters() if parameter.grad is not None]
        norm: Any = nn.utils.get_total_norm([each.grad for each in parameters if each.grad is not None])
        whole_norm: Tensor = norm if self._smaller is None else norm.full_tensor()
        is_finite = (self._last_loss.isfinite() & whole_norm.isfinite()).detach()
        fused = None if self.scaler.is_enabled() or self._smaller is not None else _fused(optimizer)
        if fused is not None:
            self._clip(parameters, norm)
            fused.found_inf = (~is_finite).float()
            try:
                optimizer.step()
            finally:
                del fused.found_inf
            return is_finite
        if is_finite:
            self._clip(parameters, norm)
        # The scaler itself notices a scale that was too large: it skips the step and tries a smaller scale.
        is_made = bool(
            is_finite or (self.scaler.is_enabled() and self.scaler.get_scale() > 1 and self._last_loss.isfinite())
        )
        if is_made:
            self.scaler.step(optimizer)
        else:
            self._model.zero_grad(set_to_none=True)
            optimizer.step()  # SwarmOptimizer hears from its node there, and counts the step
        self.scaler.update()
        return is_made

    def _clip(self, parameters: list[nn.Parameter], norm: Tensor) -> None:
        if self._max_grad_norm:
            nn.utils.clip_grads_with_norm_(parameters, self._max_grad_norm, norm)

    def _fresh_scaler(self, state: dict[str, Any] | None = None) -> Any:
        scaler = torch.amp.GradScaler(self._device.kind, enabled=self.precision == "fp16")
        if state is not None:
            scaler.load_state_dict(state)
        return scaler

    def _accumulate(self, tokens_BL: Tensor) -> Tensor:
        self._model.zero_grad(set_to_none=True)
        total = torch.zeros((), device=self._device.kind)
        for piece_bL in tokens_BL.split(self.micro_batch):
            share = len(piece_bL) / len(tokens_BL)
            part = share if self._smaller is not None else share / self._ranks.count
            loss_of = self.compiled if self.compiled is not None and len(piece_bL) == self.micro_batch else self._loss
            with torch.autocast(self._device.kind, dtype=DTYPES[self.precision], enabled=self.precision != "fp32"):
                loss = loss_of(self._model, piece_bL.to(self._device.kind))
            self.scaler.scale(loss * part).backward()
            total += loss.detach() * share
        return total

    def _add_up(self) -> None:
        """Sums the gradients of all ranks to those of the whole batch. FSDP has done so already."""
        if self._ranks.count == 1:
            return
        gradients = [each.grad for each in self._model.parameters() if each.grad is not None]
        self._ranks.add_up([self._last_loss, *(gradients if self._smaller is None else ())])
        self._last_loss /= self._ranks.count

    def _shrink(self, tried: int, tokens_BL: Tensor, cause: str) -> None:
        """Makes the next attempt need less memory. Raises DeviceError if nothing more can be saved."""
        self._model.zero_grad(set_to_none=True)
        release_memory()
        if tried > 1:
            self.micro_batch = (tried + 1) // 2
            self._on_change(self.micro_batch, f"out of memory with {tried}: {cause}")
        elif computes_activations_twice(self._model):
            self.micro_batch = len(tokens_BL)
            self._on_change(
                self.micro_batch, f"out of memory with {tried}, so activations are computed twice from now on: {cause}"
            )
        else:
            raise DeviceError(
                f"one sequence of {tokens_BL.shape[1] - 1} tokens does not fit into the memory of {self._device.name}: "
                f"this model needs a larger device ({cause})"
            )


def _first_line(error: BaseException) -> str:
    return next(iter(str(error).splitlines()), type(error).__name__)


def computes_activations_twice(model: nn.Module) -> bool:
    """Makes a model of `transformers` keep only the inputs of its layers; False if it cannot, or already does."""
    if not getattr(model, "supports_gradient_checkpointing", False) or getattr(
        model, "is_gradient_checkpointing", False
    ):
        return False
    cast("Any", model).gradient_checkpointing_enable({"use_reentrant": False})
    return True


def _fused(optimizer: torch.optim.Optimizer) -> Any:
    """The optimizer that skips a step by a flag on the device, as torch's gradient scaler expects; else None."""
    if isinstance(optimizer, SwarmOptimizer):
        if optimizer.sums_gradients:
            return None
        optimizer = optimizer.inner
    return optimizer if getattr(optimizer, "_step_supports_amp_scaling", False) else None


class _Untouched:
    """An optimizer's parameters and states before a step that may fail."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self._optimizer = optimizer
        self._states = {parameter: dict(held) for parameter, held in optimizer.state.items() if held}
        self._versions = self._versions_now()

    def still(self) -> bool:
        """Whether the failed step changed no existing value. Drops states that the step had begun to make."""
        if self._versions_now() != self._versions:
            return False
        for parameter in [parameter for parameter in self._optimizer.state if parameter not in self._states]:
            del self._optimizer.state[parameter]
        return True

    def _versions_now(self) -> list[Any]:
        """Torch's counts of the writes to each tensor."""
        parameters = [parameter for group in self._optimizer.param_groups for parameter in group["params"]]
        held = [value for parameter in self._states for value in self._optimizer.state[parameter].values()]
        return [each._version if isinstance(each, Tensor) else each for each in [*parameters, *held]]
