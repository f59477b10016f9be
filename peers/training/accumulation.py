"""Computes the gradient of one batch in micro-batches that fit into memory.

When a micro-batch does not fit, it is halved and the batch begins again. No sequence is lost, so the gradient is that
of the whole batch, up to the order of additions. If not even one sequence fits, activation checkpointing is turned on.
When other programs give memory back, the search restarts from the largest micro-batch.

The forward and backward passes run in the device's precision. In fp16, `Accumulator.scaler` scales the gradients.

A *rank* is one of the trainer's processes, of which there is one for each device. A *target* is a token that the model
is trained to predict.

Shapes: B sequences of L tokens each, plus the token to predict.
"""

import math
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from transformers.modeling_layers import GradientCheckpointingLayer

from peers.data.masks import count_targets
from peers.machine.accelerator import Device, Precision
from peers.machine.device import DTYPES, MemoryShortage, NoMemoryError, is_out_of_memory, keep_within_free
from peers.training.attempts import Failed, attempt, clean_up, wait_for_autograd
from peers.training.lean.stepping import GradientSums
from peers.training.sharding import gather_in, is_sharded
from swarm.clock import process_s
from swarm.diloco.ranks import ALONE, Ranks
from swarm.node.lifecycle.heap import return_freed

Loss = Callable[[nn.Module, Tensor], Tensor]
"""A function that returns a model's mean loss on the targets among tokens [B, L+1]."""
Setting = tuple[int, bool]
"""The size of the micro-batch, and whether activation checkpointing is on."""
MAX_TOKENS = 4096
"""The limit of an accelerator's micro-batch. More would take memory and gain almost nothing (`make lab NAME=cuda`)."""
GROWS_EVERY_S = 30.0
"""The minimum time between two searches for a larger micro-batch, because each search costs failed passes."""


class Accumulator:
    """Accumulates one model's gradients on one device, and adapts the micro-batch to the free memory.

    All ranks must make the same calls.
    """

    def __init__(
        self,
        model: nn.Module,
        loss: Loss,
        device: Device,
        micro_batch: int,
        on_change: Callable[[int, str], None],
        precision: Precision | None = None,
        ranks: Ranks = ALONE,
    ) -> None:
        """Prepare to accumulate gradients, beginning with the largest micro-batch.

        Args:
            micro_batch: The maximum number of sequences in a pass: a whole batch, unless that is known not to fit.
            on_change: Called with the micro-batch and the reason whenever the passes change.
            precision: The precision of the passes, by default the device's own choice.
            ranks: The ranks that share every batch evenly.
        """
        self._model: Any = model
        # The list saves a walk through all modules in every step. FSDP swaps parameters, so they cannot be cached.
        self._parameters: list[nn.Parameter] | None = None
        if not is_sharded(model):
            self._parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        self._loss = loss
        self._device = device
        self._on_change = on_change
        self.ranks = ranks
        self._precision: Precision = precision or device.precision
        self.micro_batch = micro_batch
        self.scaler: Any = torch.amp.GradScaler(device.kind, enabled=self.precision == "fp16")
        self._is_checkpointing: bool = getattr(model, "is_activation_checkpointing", False)
        self._largest_setting = self.setting
        self._compiled: tuple[Loss, Setting] | None = None
        self._last_fitting_setting: Setting | None = None
        """The setting in which the last batch fitted."""
        self._shortage = MemoryShortage(device)
        self._last_growth_s = -math.inf
        self._unreported_reason = ""
        """The reason for the latest change. It is reported only once a batch fits, to keep messages to the node few."""
        self._total_loss = torch.zeros(())
        """The loss [] of the current batch."""
        self._sums = GradientSums(device)

    @property
    def precision(self) -> Precision:
        """The precision of the passes."""
        return self._precision

    @precision.setter
    def precision(self, precision: Precision) -> None:
        if precision != self._precision and is_sharded(self._model):
            gather_in(self._model, precision)
        self._precision = precision

    @property
    def setting(self) -> Setting:
        """The current micro-batch, and whether activation checkpointing is on."""
        return self.micro_batch, self._is_checkpointing

    @setting.setter
    def setting(self, setting: Setting) -> None:
        self.micro_batch, wants_checkpointing = setting
        if wants_checkpointing and not self._is_checkpointing:
            self._is_checkpointing = enable_activation_checkpointing(self._model)
        elif self._is_checkpointing and not wants_checkpointing:
            self._model.activation_checkpointing_disable()
            self._is_checkpointing = False

    @property
    def compiled(self) -> Loss | None:
        """The compiled loss, if it was assigned in the current setting. In any other, it would compile again."""
        if self._compiled is None:
            return None
        loss, setting = self._compiled
        return loss if setting == self.setting else None

    @compiled.setter
    def compiled(self, loss: Loss | None) -> None:
        self._compiled = None if loss is None else (loss, self.setting)

    @contextmanager
    def temporarily(self, precision: Precision, setting: Setting) -> Generator[None]:
        """Make uncompiled passes in this precision and setting for the duration of the context."""
        before = self.precision, self.setting, self._compiled, self._last_fitting_setting
        self.precision = precision
        self.setting = setting
        self._compiled = None
        try:
            yield
        finally:
            self.precision, self.setting, self._compiled, self._last_fitting_setting = before

    def autocast(self) -> AbstractContextManager[object]:
        """Return the context in which a forward pass runs."""
        # A pass uses each weight once, so the cache would only hold a second copy of the model.
        dtype = DTYPES[self.precision]
        return torch.autocast(self._device.kind, dtype, enabled=self.precision != "fp32", cache_enabled=False)

    def backward(self, tokens_BL: Tensor) -> Tensor:
        """Replace the model's gradients by those of the mean loss on all ranks' targets, and return that loss [].

        The device may still be computing when this returns. Reading the loss waits for it.

        Raises:
            NoMemoryError: Not even one sequence fits.
        """
        self._grow_if_memory_returned()

        failure = self.attempt(tokens_BL)
        while failure is not None:
            self._prepare_retry(failure, tokens_BL)
            failure = self.attempt(tokens_BL)

        self._last_fitting_setting = self.setting
        if self._unreported_reason:
            self.report(self._unreported_reason)
            self._unreported_reason = ""
        return self._total_loss

    def _prepare_retry(self, failure: Failed, tokens_BL: Tensor) -> None:
        """Apply the mildest remedy for a failed attempt. Raises NoMemoryError if none is left."""
        if failure.is_out_of_memory and self._last_fitting_setting == self.setting:
            # This setting has fitted before. The allocator's cache may only have been fragmented, and is empty now.
            self._last_fitting_setting = None
            return
        if failure.is_out_of_memory and self.shrink(len(tokens_BL), failure.cause):
            return

        # The last remedy, and the only one for a compiler's error, is to give up compiled code.
        if self.compiled is None:
            what = f"one sequence of {tokens_BL.shape[1] - 1} tokens"
            raise NoMemoryError(what, self._device, failure.cause)

        self.compiled = None
        self._unreported_reason = f"steps are not compiled from now on ({failure.cause})"

    def attempt(self, tokens_BL: Tensor) -> Failed | None:
        """Try once to compute the gradients in the current setting. Return the failure, or None on success."""
        # Any call of compiled code may compile again, and compilers fail in many ways.
        is_expected = is_out_of_memory if self.compiled is None else _is_any_error
        work = partial(self._accumulate, tokens_BL, self._loss_shares(tokens_BL))
        failure = attempt(work, self.ranks, is_expected)
        if failure is not None:
            wait_for_autograd(self._device)
            clean_up(self._model)
            self._shortage.note()
            return failure

        if self.ranks.count > 1:
            self._combine_ranks()
        return None

    def _combine_ranks(self) -> None:
        """Sum the gradients of all ranks, and average their losses."""
        to_sum = [self._total_loss]
        if not is_sharded(self._model):  # FSDP has already reduced the gradients
            to_sum += [parameter.grad for parameter in self._model.parameters() if parameter.grad is not None]
        self.ranks.add_up(to_sum)
        self._total_loss /= self.ranks.count

    def restart_search(self, reason: str) -> None:
        """Return to the largest micro-batch, because there is more memory. The next batch reports the reason."""
        self.setting = self._largest_setting
        self._unreported_reason = reason

    def report(self, reason: str) -> None:
        """Report the current micro-batch, with a reason."""
        self._on_change(self.micro_batch, reason)

    def _loss_shares(self, tokens_BL: Tensor) -> list[Tensor]:
        """Return the weight of each micro-batch's loss: its number of targets, divided by that of an average rank."""
        # Counting on the host avoids a wait for the device.
        tokens_BL = tokens_BL.cpu()
        targets = count_targets(tokens_BL)
        self.ranks.add_up([targets])
        targets_per_rank = targets.clamp(min=1).double() / self.ranks.count
        return [count_targets(piece_bL) / targets_per_rank for piece_bL in tokens_BL.split(self.micro_batch)]

    def _accumulate(self, tokens_BL: Tensor, shares: list[Tensor]) -> None:
        """Run the passes of all micro-batches, and leave this rank's loss in `_total_loss`."""
        for parameter in self._parameters or self._model.parameters():
            parameter.grad = None
        self._total_loss = torch.zeros((), device=self._device.kind)

        # Replicas sum their gradients afterwards, whereas FSDP takes the mean over ranks by itself.
        divisor = 1 if is_sharded(self._model) else self.ranks.count
        compiled = self.compiled
        pieces = tokens_BL.to(self._device.kind, non_blocking=True).split(self.micro_batch)
        for index, (piece_bL, share) in enumerate(zip(pieces, shares, strict=True)):
            is_full = len(piece_bL) == self.micro_batch
            compute_loss = compiled if compiled is not None and is_full else self._loss
            with self.autocast():
                loss = compute_loss(self._model, piece_bL)
            with self._sums.adding(self._parameters or (), index):  # rounds long sums of bf16 gradients stochastically
                self.scaler.scale(loss * (share / divisor).float()).backward()
            self._total_loss += loss.detach() * share.float()

    def shrink(self, rows: int, cause: str) -> bool:
        """Make the next attempt on `rows` sequences need less memory. Return False if nothing more can be saved."""
        failed_size = min(self.micro_batch, rows)
        if failed_size > 1:
            self.micro_batch = (failed_size + 1) // 2
        elif not self._is_checkpointing and enable_activation_checkpointing(self._model):
            self.micro_batch, _ = self._largest_setting
            self._is_checkpointing = True
        else:
            return False

        checkpointing_note = ", and activations are computed twice" if self._is_checkpointing else ""
        self._unreported_reason = f"out of memory with {failed_size}{checkpointing_note}: {cause}"
        return True

    @property
    def _has_shrunk(self) -> bool:
        return self.setting != self._largest_setting

    def _grow_if_memory_returned(self) -> None:
        if not self._has_shrunk:
            return

        may_search = process_s() - self._last_growth_s > GROWS_EVERY_S
        if self.ranks.any(condition=may_search and self._shortage.has_eased()):
            self._last_growth_s = process_s()
            self.restart_search("other programs have given memory back")
            keep_within_free(self._device)


def _is_any_error(_: Exception) -> bool:
    return True


def enable_activation_checkpointing(model: Any) -> bool:
    """Make a `transformers` model keep only the inputs of its layers. Return False if it does not support that."""
    if not getattr(model, "supports_gradient_checkpointing", False):
        return False
    model.activation_checkpointing_enable({"use_reentrant": False})
    model.disable_input_require_grads()  # only reentrant checkpoints need those hooks, and each call would add more
    return True


def return_freed_between_layers(model: nn.Module) -> None:
    """Return freed memory to the system between layers, so that activation checkpointing saves memory on a CPU.

    glibc reuses few of the blocks that a layer frees, so the process would grow as if it kept all activations.
    """

    def at_boundary(hidden: Tensor) -> None:
        return_freed(hidden.nbytes)

    def before_layer(_: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        if inputs and inputs[0].requires_grad:
            at_boundary(inputs[0])
            inputs[0].register_hook(at_boundary)  # the backward pass comes by here too

    for layer in model.modules():
        if isinstance(layer, GradientCheckpointingLayer):
            layer.register_forward_pre_hook(before_layer)
