"""Computes the gradient of one batch on the streamed rung, in as few passages as fit.

When memory runs out, the micro-batch is halved first. Then the device's room for the layers' inputs is halved: they go
to host memory as far as its budget allows, and beyond that the batch takes more passages.

Shapes: B sequences of L tokens each, plus the token to predict.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from peers.machine.accelerator import Device, Precision
from peers.machine.compute_device import set_compute_device
from peers.training.accumulation import Accumulator, Loss
from peers.training.attempts import require
from peers.training.copies import Copies
from peers.training.streamed.fetching import Fetching
from peers.training.streamed.gradients import Gradients
from peers.training.streamed.parts import parts_of
from peers.training.streamed.passage import MicroBatch, Passage
from peers.training.streamed.plan import StreamingPlan, plan
from peers.training.streamed.trial import try_chain
from swarm.diloco.ranks import ALONE

_MOST_TOKENS = 4096
"""Of a micro-batch. They keep a GPU busy, and more would take the room of other micro-batches."""
_FOR_INPUTS = 2 / 3
"""A share of the device's memory beside weights and gradients. The rest is for one micro-batch's activations."""


class StreamedAccumulator(Accumulator):
    """Its model lies in host memory, and can be called as if it were on the device."""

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
        """
        Args:
            shape: the sequences of a batch, and their length.
            host_bytes: host memory for the layers' inputs that the device has no room for.

        Raises:
            NotStreamableError: the model's layers cannot run one after the other.
            NoMemoryError: not even a few tokens fit. The same model may be given again.
        """
        self._rows, self._length = shape
        super().__init__(
            model, loss, device, min(self._rows, max(1, _MOST_TOKENS // self._length)), on_change, precision
        )
        self._computes_twice = True
        self._largest = self.setting
        self._host_bytes = host_bytes
        self._parts = parts = parts_of(model)
        self.copies = Copies(device.kind, parts.layer_bytes)
        self._fetching = Fetching(parts, self.copies)
        try:
            require("one layer", self._try, device, ALONE)
        except BaseException:
            self._fetching.remove()
            raise
        set_compute_device(model, device.kind)
        # Weights, a gradient and its float32 sum. Beside a layer also the next one, and two gradients on their way.
        held_bytes = max(4 * parts.embedding.size_bytes, 4 * parts.head.size_bytes, 7 * parts.layer_bytes)
        spare_bytes = (device.free_bytes or device.memory_bytes) - held_bytes - 4 * parts.rest.size_bytes
        self._room_bytes = self._most_room_bytes = max(0, int(_FOR_INPUTS * spare_bytes))

    def tell(self, reason: str) -> None:
        planned, refusal = self._plan(self._rows), self.copies.refusal
        sequences = min(self._rows, planned.at_once * self.micro_batch)
        words = f"each layer takes {sequences} of {self._rows} sequences in one passage"
        if planned.on_host:
            words += f", and the inputs of {planned.on_host} layers wait in the machine's memory"
        if refusal:
            words += f"; copies are slower, since pinned memory was refused ({refusal})"
        super().tell(f"{words}; {reason}")

    def search_anew(self, reason: str) -> None:
        super().search_anew(reason)
        self._room_bytes = self._most_room_bytes

    @property
    def _has_shrunk(self) -> bool:
        return super()._has_shrunk or self._room_bytes < self._most_room_bytes

    def _try(self) -> None:
        for module in self._model.modules():
            for name, buffer in list(module.named_buffers(recurse=False)):
                setattr(module, name, buffer.to(self._device.kind))
        self._chain = try_chain(self._parts, self._loss_of, self._device.kind, self._length)

    def _loss_of(self, tokens_bL: Tensor) -> Tensor:
        with self.autocast():
            return self._loss(self._model, tokens_bL)

    def _plan(self, rows: int) -> StreamingPlan:
        input_bytes = min(rows, self.micro_batch) * self._length * self._chain.token_bytes
        count = -(-rows // self.micro_batch)
        return plan(count, len(self._parts.layers), input_bytes, self._room_bytes, self._host_bytes)

    def _accumulate(self, tokens_BL: Tensor, shares: list[Tensor]) -> None:
        self._total = torch.zeros((), device=self._device.kind)
        planned, gradients = self._plan(len(tokens_BL)), Gradients(self._parameters or [], self.copies, self._sums)
        passage = Passage(
            parts=self._parts,
            chain=self._chain,
            copies=self.copies,
            gradients=gradients,
            loss_of=self._loss_of,
            autocast=self.autocast,
            on_host=planned.on_host,
        )
        pieces = tokens_BL.to(self._device.kind, non_blocking=True).split(self.micro_batch)
        waiting = [MicroBatch(each, partial(self._weigh, share)) for each, share in zip(pieces, shares, strict=True)]
        try:
            with self._fetching.paused():
                while waiting:
                    batches, waiting = waiting[: planned.at_once], waiting[planned.at_once :]
                    passage.run(batches)
        finally:
            self.copies.finish()
        gradients.end()

    def _weigh(self, share: Tensor, loss: Tensor) -> Tensor:
        self._total += loss.detach() * share.float()
        return self.scaler.scale(loss * share.float())

    def _shrink(self, rows: int, cause: str) -> bool:
        if super()._shrink(rows, cause):
            return True
        failed = self._plan(rows)
        while self._room_bytes and self._plan(rows) == failed:
            self._room_bytes //= 2
        self._untold = f"out of memory with a passage of {failed.at_once}: {cause}"
        return self._plan(rows) != failed
