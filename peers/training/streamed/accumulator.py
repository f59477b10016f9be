"""Computes the gradient of one batch in streamed mode, in as few passages as fit.

In streamed mode, the model stays in host memory, and its *parts* (the embedding, each layer, and the head) visit the
device in turn. A *passage* takes several micro-batches through all parts together (`passage.py`), and must keep every
layer's inputs for the backward pass.

When memory runs out, the micro-batch is halved first. Then the device's budget for those inputs is halved. Inputs that
exceed it go to host memory as far as the host's budget allows, and beyond that the batch takes more passages.

Shapes: B sequences of L tokens each, plus the token to predict.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from peers.machine.accelerator import Device, Precision
from peers.machine.device import set_compute_device
from peers.training.accumulation import MAX_TOKENS, Accumulator, Loss
from peers.training.attempts import require
from peers.training.copies import DeviceCopier
from peers.training.streamed.fetch_hooks import FetchHooks
from peers.training.streamed.parts import Parts, check_chain, split_model
from peers.training.streamed.passage import Gradients, MicroBatch, Passage
from swarm.diloco.ranks import ALONE

ACTIVE_HIDDEN_STATES = 3
"""The hidden states that each sequence has on the device in any case: a layer's input, its output, and a gradient."""
_INPUTS_SHARE = 2 / 3
"""The layer inputs' share of the device memory beside weights and gradients. The rest is for activations."""


@dataclass(frozen=True)
class StreamingPlan:
    """How a batch is divided into passages, and where the layers' inputs wait for the backward pass."""

    micro_batches: int
    """The number of micro-batches in one passage."""
    host_layers: int
    """The number of layers whose inputs wait in host memory. These are the first ones, which wait longest."""


def plan_passages(
    micro_batches: int, layers: int, input_bytes: int, device_bytes: int, host_bytes: int
) -> StreamingPlan:
    """Plan the fewest passages that fit, of about equal size. One micro-batch is planned even if it does not fit.

    Args:
        input_bytes: The size of one micro-batch's input to one layer.
        device_bytes: The budget for inputs on the device.
        host_bytes: The budget for those that the device cannot keep.
    """

    # `passage_size` is a number of micro-batches.
    def layers_beyond_device(passage_size: int) -> int:
        return max(0, layers + ACTIVE_HIDDEN_STATES - device_bytes // (passage_size * input_bytes))

    def max_layers_on_host(passage_size: int) -> int:
        return min(layers, host_bytes // (passage_size * input_bytes))

    largest = max(micro_batches, 1)
    while largest > 1 and layers_beyond_device(largest) > max_layers_on_host(largest):
        largest -= 1

    passages = math.ceil(micro_batches / largest)
    passage_size = math.ceil(micro_batches / passages)
    return StreamingPlan(passage_size, min(layers_beyond_device(passage_size), max_layers_on_host(passage_size)))


def _input_budget_bytes(parts: Parts, device: Device) -> int:
    """Return the device memory that the layers' inputs may take at most."""
    # On the device, a part takes four times its bf16 weights: one for those, one for a gradient, and two for that
    # gradient's float32 sum. A layer takes three more, for the next layer and two gradients in transit.
    part_bytes = max(4 * parts.embedding.size_bytes, 4 * parts.head.size_bytes, 7 * parts.layer_bytes)
    spare_bytes = (device.free_bytes or device.memory_bytes) - part_bytes - 4 * parts.rest.size_bytes
    return max(0, int(_INPUTS_SHARE * spare_bytes))


class StreamedAccumulator(Accumulator):
    """An accumulator for a model in host memory. That model can still be called as if it were on the device."""

    def __init__(
        self,
        model: Any,
        loss: Loss,
        device: Device,
        shape: tuple[int, int],
        on_change: Callable[[int, str], None],
        precision: Precision,
        host_bytes: int,
    ) -> None:
        """Install the hooks that fetch layers, and check that the model can be streamed.

        Args:
            shape: The number of sequences in a batch, and their length.
            host_bytes: The host memory for layer inputs that do not fit on the device.

        Raises:
            NotStreamableError: The model's layers cannot run one after the other.
            NoMemoryError: Not even a few tokens fit. The same model may be passed again.
        """
        self._rows, self._length = shape
        micro_batch = min(self._rows, max(1, MAX_TOKENS // self._length))
        super().__init__(model, loss, device, micro_batch, on_change, precision)
        self._is_checkpointing = True  # a passage always computes each layer twice
        self._largest_setting = self.setting
        self._host_bytes = host_bytes

        parts = split_model(model)
        self._parts = parts
        self.copies = DeviceCopier(device.kind, parts.layer_bytes)
        self._fetch_hooks = FetchHooks(parts, self.copies)
        try:
            require("one layer", self._run_trial, device, ALONE)
        except BaseException:
            self._fetch_hooks.remove()
            raise
        set_compute_device(model, device.kind)

        self._max_budget_bytes = _input_budget_bytes(parts, device)
        self._budget_bytes = self._max_budget_bytes
        """The device memory that the layers' inputs may take."""

    def report(self, reason: str) -> None:
        planned = self._plan(self._rows)
        sequences = min(self._rows, planned.micro_batches * self.micro_batch)
        text = f"each layer takes {sequences} of {self._rows} sequences in one passage"
        if planned.host_layers:
            text += f", and the inputs of {planned.host_layers} layers wait in the machine's memory"
        if self.copies.refusal:
            text += f"; copies are slower, since pinned memory was refused ({self.copies.refusal})"
        super().report(f"{text}; {reason}")

    def restart_search(self, reason: str) -> None:
        super().restart_search(reason)
        self._budget_bytes = self._max_budget_bytes

    @property
    def _has_shrunk(self) -> bool:
        return super()._has_shrunk or self._budget_bytes < self._max_budget_bytes

    def _run_trial(self) -> None:
        """Move the model's buffers to the device, and check on a few tokens that its layers form a chain."""
        for module in self._model.modules():
            for name, buffer in list(module.named_buffers(recurse=False)):
                setattr(module, name, buffer.to(self._device.kind))
        self._chain = check_chain(self._parts, self._loss_of, self._device.kind, self._length)

    def _loss_of(self, tokens_bL: Tensor) -> Tensor:
        with self.autocast():
            return self._loss(self._model, tokens_bL)

    def _plan(self, rows: int) -> StreamingPlan:
        input_bytes = min(rows, self.micro_batch) * self._length * self._chain.token_bytes
        micro_batches = math.ceil(rows / self.micro_batch)
        return plan_passages(micro_batches, len(self._parts.layers), input_bytes, self._budget_bytes, self._host_bytes)

    def _accumulate(self, tokens_BL: Tensor, shares: list[Tensor]) -> None:
        self._total_loss = torch.zeros((), device=self._device.kind)
        planned = self._plan(len(tokens_BL))
        gradients = Gradients(self._parameters or [], self.copies, self._sums)
        passage = Passage(
            parts=self._parts,
            chain=self._chain,
            copies=self.copies,
            gradients=gradients,
            loss_of=self._loss_of,
            autocast=self.autocast,
            host_layers=planned.host_layers,
        )

        pieces = tokens_BL.to(self._device.kind, non_blocking=True).split(self.micro_batch)
        pending = [MicroBatch(piece, partial(self._weigh, share)) for piece, share in zip(pieces, shares, strict=True)]
        try:
            with self._fetch_hooks.paused():
                while pending:
                    batches = pending[: planned.micro_batches]
                    pending = pending[planned.micro_batches :]
                    passage.run(batches)
        finally:
            self.copies.finish()
        gradients.end()

    def _weigh(self, share: Tensor, loss: Tensor) -> Tensor:
        """Add a micro-batch's share of the loss to the total, and return it scaled for the backward pass."""
        self._total_loss += loss.detach() * share.float()
        return self.scaler.scale(loss * share.float())

    def shrink(self, rows: int, cause: str) -> bool:
        if super().shrink(rows, cause):
            return True

        # The micro-batch is a single sequence already, so halve the budget for inputs until the plan changes.
        failed_plan = self._plan(rows)
        while self._budget_bytes and self._plan(rows) == failed_plan:
            self._budget_bytes //= 2
        self._unreported_reason = f"out of memory with a passage of {failed_plan.micro_batches}: {cause}"
        return self._plan(rows) != failed_plan
