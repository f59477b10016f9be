"""Computes the gradient of one batch in micro-batches that fit into memory.

A micro-batch that does not fit is halved, and the batch begins again. No sequence is lost, and the gradient is that of
the whole batch (up to the order of additions). If not even one sequence fits, activations are computed twice instead of
kept. When other programs give memory back, the search begins again from the largest one.

Forward and backward pass run in the device's precision. fp16 needs scaled gradients: `scaler` scales them.

Shapes: B sequences of L tokens each, plus the token to predict.
"""

import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from transformers.modeling_layers import GradientCheckpointingLayer

from peers.data.masks import count_targets
from peers.machine.accelerator import Device, Precision
from peers.machine.device import DTYPES, NoMemoryError, Shortage, is_out_of_memory, keep_within_free
from peers.training.attempts import Failed, attempt, clean_up
from peers.training.lean.stepping import GradientSums
from peers.training.sharding import is_sharded
from swarm.clock import process_s
from swarm.diloco.ranks import ALONE, Ranks
from swarm.node.lifecycle.heap import return_freed

Loss = Callable[[nn.Module, Tensor], Tensor]
"""Mean loss of a model on the targets among tokens [B, L+1]."""
Setting = tuple[int, bool]
"""The micro-batch, and whether activations are computed twice."""
MAX_TOKENS = 4096
"""Of an accelerator's micro-batch. More would take memory, and gain next to nothing (`make lab NAME=cuda`)."""
GROWS_EVERY_S = 30.0
"""Each search costs failed passes, so another program's ups and downs are followed only so often."""


class Accumulator:
    """One model's gradients on one device."""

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
        """
        Args:
            micro_batch: the most sequences at once: a whole batch, unless that is known to be too much.
            on_change: called with the micro-batch and the cause whenever the passes change.
            precision: by default the device's own choice.
            ranks: the ranks that share every batch evenly.
        """
        self._model: Any = model
        self._parameters = None if is_sharded(model) else [each for each in model.parameters() if each.requires_grad]
        """Saves a walk through all modules in every step. FSDP swaps a model's parameters."""
        self._loss = loss
        self._device = device
        self._on_change = on_change
        self.ranks = ranks
        self.precision: Precision = precision or device.precision
        self.micro_batch = micro_batch
        self.scaler: Any = torch.amp.GradScaler(device.kind, enabled=self.precision == "fp16")
        self._computes_twice: bool = getattr(model, "is_activation_checkpointing", False)
        self._largest = self.setting
        self._compiled: tuple[Loss, Setting] | None = None
        self._fitted: Setting | None = None
        self._shortage = Shortage(device)
        self._grown_s = -math.inf
        self._untold = ""
        """The cause of the latest change. Only the end of a search is reported: a node takes few bytes a second."""
        self._total = torch.zeros(())
        self._sums = GradientSums(device)

    @property
    def setting(self) -> Setting:
        return self.micro_batch, self._computes_twice

    @setting.setter
    def setting(self, setting: Setting) -> None:
        self.micro_batch, computes_twice = setting
        if computes_twice and not self._computes_twice:
            self._computes_twice = enable_activation_checkpointing(self._model)
        elif self._computes_twice and not computes_twice:
            self._model.activation_checkpointing_disable()
            self._computes_twice = False

    @property
    def compiled(self) -> Loss | None:
        """The same loss, compiled. It serves only the setting in which it was given: others would compile anew."""
        return self._compiled[0] if self._compiled is not None and self._compiled[1] == self.setting else None

    @compiled.setter
    def compiled(self, loss: Loss | None) -> None:
        self._compiled = None if loss is None else (loss, self.setting)

    def autocast(self) -> AbstractContextManager[object]:
        """The context of a forward pass."""
        # A pass uses each weight once, so the cache would only hold a second copy of the model.
        dtype = DTYPES[self.precision]
        return torch.autocast(self._device.kind, dtype, enabled=self.precision != "fp32", cache_enabled=False)

    def backward(self, tokens_BL: Tensor) -> Tensor:
        """Replaces the model's gradients by those of the mean loss of all ranks' targets, and returns that loss [].

        The device may still be computing: reading the number waits for it.

        Raises:
            NoMemoryError: not even one sequence fits.
        """
        self._grow()
        while (failed := self.attempt(tokens_BL)) is not None:
            if failed.is_out_of_memory and self._fitted == self.setting:
                self._fitted = None  # the cache may only have been fragmented, and is empty now
                continue
            if failed.is_out_of_memory and self.shrink(len(tokens_BL), failed.cause):
                continue
            if self.compiled is None:
                what = f"one sequence of {tokens_BL.shape[1] - 1} tokens"
                raise NoMemoryError(what, self._device, failed.cause)
            self.compiled = None
            self._untold = f"steps are not compiled from now on ({failed.cause})"
        self._fitted = self.setting
        if self._untold:
            self.report(self._untold)
            self._untold = ""
        return self._total

    def attempt(self, tokens_BL: Tensor) -> Failed | None:
        """Tries `backward` in the present setting."""
        # Any call of compiled code may compile again, and compilers fail in many ways.
        expects: Callable[[Exception], bool] = is_out_of_memory if self.compiled is None else lambda _: True
        work = partial(self._accumulate, tokens_BL, self._shares(tokens_BL))
        if (failed := attempt(work, self.ranks, expects)) is not None:
            clean_up(self._model)
            self._shortage.note()
        elif self.ranks.count > 1:
            gradients = [each.grad for each in self._model.parameters() if each.grad is not None]
            self.ranks.add_up([self._total, *(() if is_sharded(self._model) else gradients)])
            self._total /= self.ranks.count
        return failed

    def restart_search(self, reason: str) -> None:
        """Begins again from the largest micro-batch, since there is more memory. The next batch reports the reason."""
        self.setting, self._untold = self._largest, reason

    def report(self, reason: str) -> None:
        """Reports the micro-batch, with a reason."""
        self._on_change(self.micro_batch, reason)

    def _shares(self, tokens_BL: Tensor) -> list[Tensor]:
        """Each micro-batch's targets, divided by those of an average rank. On the host: no device is waited for."""
        tokens_BL = tokens_BL.cpu()
        total = count_targets(tokens_BL)
        self.ranks.add_up([total])
        of_a_rank = total.clamp(min=1).double() / self.ranks.count
        return [count_targets(piece_bL) / of_a_rank for piece_bL in tokens_BL.split(self.micro_batch)]

    def _accumulate(self, tokens_BL: Tensor, shares: list[Tensor]) -> None:
        for parameter in self._parameters or self._model.parameters():
            parameter.grad = None
        self._total = torch.zeros((), device=self._device.kind)
        summed = 1 if is_sharded(self._model) else self.ranks.count  # FSDP takes the mean over ranks by itself
        compiled = self.compiled
        pieces = tokens_BL.to(self._device.kind, non_blocking=True).split(self.micro_batch)
        for number, (piece_bL, share) in enumerate(zip(pieces, shares, strict=True)):
            loss_of = compiled if compiled is not None and len(piece_bL) == self.micro_batch else self._loss
            with self.autocast():
                loss = loss_of(self._model, piece_bL)
            with self._sums.adding(self._parameters or (), number):
                self.scaler.scale(loss * (share / summed).float()).backward()
            self._total += loss.detach() * share.float()

    def shrink(self, rows: int, cause: str) -> bool:
        """Makes the next attempt need less memory; False if nothing more can be saved."""
        tried = min(self.micro_batch, rows)
        if tried > 1:
            self.micro_batch = (tried + 1) // 2
        elif not self._computes_twice and enable_activation_checkpointing(self._model):
            self.micro_batch, self._computes_twice = self._largest[0], True
        else:
            return False
        twice = ", and activations are computed twice" if self._computes_twice else ""
        self._untold = f"out of memory with {tried}{twice}: {cause}"
        return True

    @property
    def _has_shrunk(self) -> bool:
        return self.setting != self._largest

    def _grow(self) -> None:
        if not self._has_shrunk:
            return
        if self.ranks.any(condition=process_s() - self._grown_s > GROWS_EVERY_S and self._shortage.has_eased()):
            self._grown_s = process_s()
            self.restart_search("other programs have given memory back")
            keep_within_free(self._device)


def enable_activation_checkpointing(model: Any) -> bool:
    """Makes a model of `transformers` keep only the inputs of its layers; False if it cannot."""
    if not getattr(model, "supports_gradient_checkpointing", False):
        return False
    model.activation_checkpointing_enable({"use_reentrant": False})
    model.disable_input_require_grads()  # only reentrant checkpoints need those hooks, and each call would add more
    return True


def return_freed_between_layers(model: nn.Module) -> None:
    """Makes activation checkpointing save memory on a CPU.

    glibc reuses few of the blocks that a layer frees, so the process would grow as if it kept all activations.
    """

    def at_boundary(passing: Tensor) -> None:
        return_freed(passing.nbytes)

    def before_layer(_: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        if inputs and inputs[0].requires_grad:
            at_boundary(inputs[0])
            inputs[0].register_hook(at_boundary)  # the backward pass comes by here too

    for layer in model.modules():
        if isinstance(layer, GradientCheckpointingLayer):
            layer.register_forward_pre_hook(before_layer)
