"""Takes several micro-batches through a model together, so that each layer visits the device only twice for all.

This is the core of the streamed memory mode, in which the model stays in host memory. One such trip is a *passage*. A
*stand-in* is a function that temporarily replaces a module's `forward`. A passage has five stages:

    1. embedding   the model's `forward` up to its layers, whose stand-ins note their arguments
    2. layers      one after the other, without gradients; each keeps its inputs
    3. head        the model's `forward` again, with the last layer's output put in; the loss and its gradient
    4. layers      backwards: each computes again, with the same random numbers, and sends its gradient to the host
    5. embedding   the model's `forward` up to its first layer, and backward from there

While a layer computes, the next one is being uploaded. Its gradient is summed over the micro-batches in float32.

A *part* is a group of weights that visit the device together: the embedding, a layer, or the head. All other weights
are the `rest`, which stays there. A *router* chooses the experts in a mixture-of-experts layer.

Shapes: b sequences of L tokens each (`tokens_bL` has the token to predict, too), D hidden values.
"""

from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor

from peers.models.torch_modes import replaced_forwards
from peers.training.copies import DeviceCopier, Prefetcher, Upload
from peers.training.lean.stepping import GradientSums
from peers.training.streamed.parts import (
    Chain,
    LayerCall,
    NotStreamableError,
    Part,
    Parts,
    StopForwardError,
    as_output,
    collect_router_logits,
    hidden_states_of,
    supply_router_logits,
)


class DevicePart:
    """A part's weights on the device, and the float32 sums of their gradients."""

    def __init__(self, weights: list[Tensor]) -> None:
        self.weights = weights
        self.sums: dict[int, Tensor] = {}
        """The sums by the weight's index, for those weights that got a gradient."""

    def collect_gradients(self) -> None:
        """Move the gradients of one backward pass into the sums."""
        for index, weight in enumerate(self.weights):
            if weight.grad is None:
                continue
            if index in self.sums:
                self.sums[index].add_(weight.grad)
            else:
                self.sums[index] = weight.grad.float().contiguous()
            weight.grad = None


class Gradients:
    """The gradients of one batch, which are accumulated in host memory."""

    def __init__(self, parameters: Sequence[Tensor], copies: DeviceCopier, rounding_sums: GradientSums) -> None:
        make_gradients(parameters)
        self._unwritten = {id(parameter): parameter for parameter in parameters}
        """The parameters whose `grad` has not yet been written in this batch."""
        self._copies = copies
        self._rounding_sums = rounding_sums

    def add(self, part: Part, on_device: DevicePart) -> None:
        """Add a part's sums to the gradients on the host, and empty them.

        Every parameter is added once in each passage, and a tied one twice.
        """
        while on_device.sums:
            index, new_sum = on_device.sums.popitem()
            parameter = part.parameters[index]
            assert parameter.grad is not None
            if id(parameter) in self._unwritten:
                del self._unwritten[id(parameter)]
                gradient = new_sum.to(parameter.dtype)
            else:
                (gradient,) = self._copies.upload([parameter.grad]).wait()
                if gradient.dtype == new_sum.dtype:
                    gradient += new_sum
                else:
                    self._rounding_sums.add(gradient, new_sum)
            self._copies.download(gradient, parameter.grad)

    def end(self) -> None:
        """Leave each parameter that no loss depends on without a gradient, as autograd does."""
        for parameter in self._unwritten.values():
            parameter.grad = None


def make_gradients(parameters: Iterable[Tensor]) -> None:
    """Allocate missing gradients, uninitialised. Steps reuse them until a base is scored, as fresh pages are slow."""
    for parameter in parameters:
        if parameter.grad is None:
            parameter.grad = torch.empty_like(parameter)


@dataclass
class MicroBatch:
    """A micro-batch on its way through a passage, with all that its backward pass needs."""

    tokens_bL: Tensor
    weigh_loss: Callable[[Tensor], Tensor]
    """Adds the micro-batch's loss to the total, and returns the value whose gradient is wanted."""
    carried_bLD: Tensor = field(init=False)
    """The hidden states on the way to the head, and their gradient on the way back."""
    zeros_like_embeddings: Callable[[], Tensor] = field(init=False)
    """Makes the embedding's dummy output for stage 3, in which its weights are not on the device."""
    calls: list[LayerCall] = field(default_factory=list[LayerCall])
    """Each layer's other arguments."""
    inputs: list[Tensor] = field(default_factory=list[Tensor])
    """Each layer's input."""
    router_logits: list[list[Tensor]] = field(default_factory=list[list[Tensor]])
    """Each layer's router logits, as leaves of the loss."""
    rng_states: list[list[Tensor]] = field(default_factory=list[list[Tensor]])
    """The random generators' states before the embedding and before each layer."""


@dataclass(frozen=True, kw_only=True)
class Passage:
    """Runs the five stages above for a group of micro-batches."""

    parts: Parts
    chain: Chain
    """The form of each layer's output, which the stand-ins imitate."""
    copies: DeviceCopier
    gradients: Gradients
    loss_of: Callable[[Tensor], Tensor]
    autocast: Callable[[], AbstractContextManager[object]]
    host_layers: int
    """The number of first layers whose inputs wait in host memory."""

    def run(self, batches: Sequence[MicroBatch]) -> None:
        """Add the gradients of these micro-batches to those on the host. Some copies may be under way at the end."""
        parts = self.parts
        upload = self.copies.upload
        layer_indices = range(len(parts.layers))

        # Uploaded weights are passed on without a name, so that each part is freed as soon as its stage returns.
        rest = DevicePart(upload(parts.rest.parameters).wait())
        with parts.rest.using(rest.weights):
            with torch.no_grad():
                with parts.embedding.using(upload(parts.embedding.parameters).wait()):
                    for batch in batches:
                        self._embed(batch)
                weights = Prefetcher(upload(part.parameters) for part in (*parts.layers, parts.head))
                for index in layer_indices:
                    self._forward_layer(batches, index, weights.take())
            self.copies.finish()  # frees the inputs that have gone to the host

            self._run_head(batches, DevicePart(weights.take()), rest)
            self.copies.finish()  # frees the head's gradient

            weights = Prefetcher(upload(part.parameters) for part in reversed(parts.layers))
            inputs = Prefetcher(self._upload_inputs(batches, index) for index in reversed(layer_indices))
            for index in reversed(layer_indices):
                self._backward_layer(batches, index, DevicePart(weights.take()), inputs.take())
            self._backward_embedding(batches, rest)
        self.gradients.add(parts.rest, rest)

    def _embed(self, batch: MicroBatch) -> None:
        """Stage 1: compute the first layer's input, and capture every layer's other arguments."""
        model = self.parts.model
        modules = self.parts.layer_modules
        table = model.get_input_embeddings()

        def embedding(forward: Callable[..., Tensor], *arguments: Any, **named: Any) -> Tensor:
            output = forward(*arguments, **named)
            batch.zeros_like_embeddings = partial(torch.zeros, output.shape, dtype=output.dtype, device=output.device)
            return output

        # No layer computes here. Each notes its arguments and passes its input on, and the last one ends the call.
        def layer(index: int, *arguments: Any, **named: Any) -> Any:
            if index == len(batch.calls):
                batch.carried_bLD, call = LayerCall.capture(arguments, named)
                batch.calls.append(call)
            if index == len(modules) - 1:
                raise StopForwardError
            return as_output(batch.carried_bLD, self.chain.extra_outputs[index])

        batch.rng_states.append(_get_rng_states(self.copies.kind))
        forwards = {module: partial(layer, index) for index, module in enumerate(modules)}
        with replaced_forwards(forwards | {table: partial(embedding, table.forward)}), suppress(StopForwardError):
            self.loss_of(batch.tokens_bL)
        if len(batch.calls) < len(modules):
            raise NotStreamableError(model, "it leaves layers out at random")

    def _forward_layer(self, batches: Sequence[MicroBatch], index: int, weights: list[Tensor]) -> None:
        """Stage 2: take all micro-batches through one layer, and keep their inputs."""
        module = self.parts.layer_modules[index]
        with self.parts.layers[index].using(weights):
            for batch in batches:
                batch.rng_states.append(_get_rng_states(self.copies.kind))
                batch.inputs.append(self._store_input(batch.carried_bLD, index))
                with self.autocast(), collect_router_logits() as router_logits:
                    batch.carried_bLD = hidden_states_of(batch.calls[index].replay(module, batch.carried_bLD))
                batch.router_logits.append([logits.detach().requires_grad_() for logits in router_logits])

    def _store_input(self, hidden_bLD: Tensor, index: int) -> Tensor:
        """Return a layer's input where it waits for the backward pass, which is on the host for the first layers."""
        if index >= self.host_layers:
            return hidden_bLD
        on_host_bLD = torch.empty(hidden_bLD.shape, dtype=hidden_bLD.dtype, device="cpu")
        self.copies.download(hidden_bLD, on_host_bLD)
        return on_host_bLD

    def _run_head(self, batches: Sequence[MicroBatch], head: DevicePart, rest: DevicePart) -> None:
        """Stage 3: compute each micro-batch's loss, and its gradient back to the last layer's output."""
        with self.parts.head.using(head.weights):
            for batch in batches:
                self._backward_from_loss(batch)
                head.collect_gradients()
                rest.collect_gradients()
        self.gradients.add(self.parts.head, head)

    def _backward_from_loss(self, batch: MicroBatch) -> None:
        """Run the model with stand-ins that return the last layer's known output, so that only the head computes."""
        leaf_bLD = batch.carried_bLD.detach().requires_grad_()
        output_bLD = leaf_bLD.clone()

        def embedding(*_: Any, **__: Any) -> Tensor:
            return batch.zeros_like_embeddings()

        def layer(index: int, *_: Any, **__: Any) -> Any:
            supply_router_logits(batch.router_logits[index])
            return as_output(output_bLD, self.chain.extra_outputs[index])

        forwards = {module: partial(layer, index) for index, module in enumerate(self.parts.layer_modules)}
        with replaced_forwards(forwards | {self.parts.model.get_input_embeddings(): embedding}):
            loss = self.loss_of(batch.tokens_bL)
        batch.weigh_loss(loss).backward()
        batch.carried_bLD = _gradient_of(leaf_bLD)

    def _upload_inputs(self, batches: Sequence[MicroBatch], index: int) -> Upload:
        inputs = [batch.inputs.pop() for batch in batches]
        return self.copies.upload(inputs) if index < self.host_layers else Upload(inputs)

    def _backward_layer(
        self, batches: Sequence[MicroBatch], index: int, on_device: DevicePart, inputs: list[Tensor]
    ) -> None:
        """Stage 4: compute one layer again for all micro-batches, and take their gradients back through it."""
        part = self.parts.layers[index]
        module = self.parts.layer_modules[index]
        with part.using(on_device.weights):
            for batch in batches:
                input_bLD = inputs.pop(0).detach().requires_grad_()
                same_randomness = _replay_rng(batch.rng_states.pop(), self.copies.kind)
                with same_randomness, self.autocast(), collect_router_logits() as router_logits:
                    outputs = [hidden_states_of(batch.calls.pop().replay(module, input_bLD)), *router_logits]

                # Router logits that the loss did not use have no gradient.
                grads = [batch.carried_bLD, *(logits.grad for logits in batch.router_logits.pop())]
                used_outputs = [output for output, grad in zip(outputs, grads, strict=True) if grad is not None]
                torch.autograd.backward(used_outputs, [grad for grad in grads if grad is not None])
                batch.carried_bLD = _gradient_of(input_bLD)
                on_device.collect_gradients()
        self.gradients.add(part, on_device)

    def _backward_embedding(self, batches: Sequence[MicroBatch], rest: DevicePart) -> None:
        """Stage 5: compute the first layer's input again, and take the gradients back from there."""
        part = self.parts.embedding
        first_inputs: list[Tensor] = []

        def first_layer(*arguments: Any, **named: Any) -> None:
            hidden_bLD, _ = LayerCall.capture(arguments, named)
            first_inputs.append(hidden_bLD)
            raise StopForwardError

        on_device = DevicePart(self.copies.upload(part.parameters).wait())
        with part.using(on_device.weights), replaced_forwards({self.parts.layer_modules[0]: first_layer}):
            for batch in batches:
                with _replay_rng(batch.rng_states.pop(), self.copies.kind), suppress(StopForwardError):
                    self.loss_of(batch.tokens_bL)
                first_inputs.pop().backward(batch.carried_bLD)
                del batch.carried_bLD
                on_device.collect_gradients()
                rest.collect_gradients()
        self.gradients.add(part, on_device)


def _gradient_of(leaf: Tensor) -> Tensor:
    assert leaf.grad is not None, "the trial has seen a chain"
    return leaf.grad


def _get_rng_states(kind: str) -> list[Tensor]:
    """Return the state of the CPU's random generator, followed by the device's unless that is the CPU."""
    states = [torch.get_rng_state()]
    if kind != "cpu":
        device_module: Any = torch.get_device_module(kind)
        states.append(device_module.get_rng_state())
    return states


def _set_rng_states(states: list[Tensor], kind: str) -> None:
    torch.set_rng_state(states[0])
    if kind != "cpu":
        torch.get_device_module(kind).set_rng_state(states[1])


@contextmanager
def _replay_rng(states: list[Tensor], kind: str) -> Generator[None]:
    """Draw the random numbers that followed these states once more, and then return to the current states."""
    current_states = _get_rng_states(kind)
    _set_rng_states(states, kind)
    try:
        yield
    finally:
        _set_rng_states(current_states, kind)
