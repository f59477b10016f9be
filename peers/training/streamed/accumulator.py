"""Computes the gradient of one batch in streamed mode, in as few passages as fit.

When memory runs out, the micro-batch is halved first. Then the device's room for the layers' inputs is halved: they go
to host memory as far as its budget allows, and beyond that the batch takes more passages.

Shapes: B sequences of L tokens each, plus the token to predict.
"""

from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from peers.machine.accelerator import Device, Precision
from peers.machine.device import set_compute_device
from peers.training.accumulation import MAX_TOKENS, Accumulator, Loss
from peers.training.attempts import require
from peers.training.copies import DeviceCopier, Upload
from peers.training.streamed.parts import Parts, check_chain, split_model
from peers.training.streamed.passage import Gradients, MicroBatch, Passage
from swarm.diloco.ranks import ALONE

IN_USE = 3
"""Hidden states that every sequence of a passage has on the device: a layer's input, the next one's, and a gradient."""
_FOR_INPUTS = 2 / 3
"""A share of the device's memory beside weights and gradients. The rest is for one micro-batch's activations."""


class FetchHooks:
    """The hooks of one model. They stay on it."""

    def __init__(self, parts: Parts, copies: DeviceCopier) -> None:
        model = parts.model
        self._copies = copies
        self._rest = parts.rest
        self._order = [parts.embedding, *parts.layers, parts.head]
        self._is_on, self._is_called = True, False
        self._whole_call, self._one_part = ExitStack(), ExitStack()
        self._ahead: dict[int, Upload] = {}
        modules = (model.get_input_embeddings(), *parts.layer_modules, model.get_output_embeddings())
        before = {model: self._begin} | {each: partial(self._fetch, place) for place, each in enumerate(modules)}
        self._hooks = [
            *(module.register_forward_pre_hook(hook, prepend=True) for module, hook in before.items()),
            # The head stays until here, since a loss in pieces reads it in an earlier hook.
            model.register_forward_hook(self._end, always_call=True),
        ]

    @contextmanager
    def paused(self) -> Generator[None]:
        """For a caller that fetches the parts itself."""
        self._is_on = False
        try:
            yield
        finally:
            self._is_on = True

    def remove(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _begin(self, *_: Any) -> None:
        if self._is_on:
            self._is_called = True
            self._whole_call.enter_context(self._rest.using(self._copies.upload(self._rest.parameters).wait()))

    def _fetch(self, place: int, *_: Any) -> None:
        if not self._is_called:
            return
        self._one_part.close()
        part = self._order[place]
        upload = self._ahead.pop(place, None) or self._copies.upload(part.parameters)
        self._one_part.enter_context(part.using(upload.wait()))
        if place + 1 < len(self._order) and not self._ahead:
            self._ahead[place + 1] = self._copies.upload(self._order[place + 1].parameters)

    def _end(self, *_: Any) -> None:
        if self._is_called:
            self._is_called = False
            self._copies.finish()
            self._ahead.clear()
            self._one_part.close()
            self._whole_call.close()


@dataclass(frozen=True)
class StreamingPlan:
    """A batch's passages: as few as have room for the layers' inputs, which the backward pass needs again."""

    at_once: int
    """The micro-batches of one passage."""
    on_host: int
    """The layers whose inputs wait in host memory: the first ones, which wait longest."""


def plan(micro_batches: int, layers: int, input_bytes: int, device_bytes: int, host_bytes: int) -> StreamingPlan:
    """Passages of about equal size. One micro-batch is planned even if it has no room.

    Args:
        input_bytes: one micro-batch's input of one layer.
        device_bytes: the room for inputs on the device.
        host_bytes: the room for those that the device cannot keep.
    """

    def beyond_device(at_once: int) -> int:
        return max(0, layers + IN_USE - device_bytes // (at_once * input_bytes))

    def most_on_host(at_once: int) -> int:
        return min(layers, host_bytes // (at_once * input_bytes))

    most = next((each for each in range(micro_batches, 1, -1) if beyond_device(each) <= most_on_host(each)), 1)
    passages = -(-micro_batches // most)
    at_once = -(-micro_batches // passages)
    return StreamingPlan(at_once, min(beyond_device(at_once), most_on_host(at_once)))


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
        super().__init__(model, loss, device, min(self._rows, max(1, MAX_TOKENS // self._length)), on_change, precision)
        self._computes_twice = True
        self._largest = self.setting
        self._host_bytes = host_bytes
        self._parts = parts = split_model(model)
        self.copies = DeviceCopier(device.kind, parts.layer_bytes)
        self._fetching = FetchHooks(parts, self.copies)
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

    def report(self, reason: str) -> None:
        planned, refusal = self._plan(self._rows), self.copies.refusal
        sequences = min(self._rows, planned.at_once * self.micro_batch)
        words = f"each layer takes {sequences} of {self._rows} sequences in one passage"
        if planned.on_host:
            words += f", and the inputs of {planned.on_host} layers wait in the machine's memory"
        if refusal:
            words += f"; copies are slower, since pinned memory was refused ({refusal})"
        super().report(f"{words}; {reason}")

    def restart_search(self, reason: str) -> None:
        super().restart_search(reason)
        self._room_bytes = self._most_room_bytes

    @property
    def _has_shrunk(self) -> bool:
        return super()._has_shrunk or self._room_bytes < self._most_room_bytes

    def _try(self) -> None:
        for module in self._model.modules():
            for name, buffer in list(module.named_buffers(recurse=False)):
                setattr(module, name, buffer.to(self._device.kind))
        self._chain = check_chain(self._parts, self._loss_of, self._device.kind, self._length)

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

    def shrink(self, rows: int, cause: str) -> bool:
        if super().shrink(rows, cause):
            return True
        failed = self._plan(rows)
        while self._room_bytes and self._plan(rows) == failed:
            self._room_bytes //= 2
        self._untold = f"out of memory with a passage of {failed.at_once}: {cause}"
        return self._plan(rows) != failed
