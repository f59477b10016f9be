"""Takes several micro-batches through a model together, so that each layer visits the device only twice for all.

    1. embedding   the model's `forward` up to its layers, whose stand-ins note their arguments
    2. layers      one after the other, without gradients; each keeps its inputs
    3. head        the model's `forward` again, with the last layer's output put in; the loss and its gradient
    4. layers      backwards: each computes again, with the same random numbers, and sends its gradient to the host
    5. embedding   the model's `forward` up to its first layer, and backward from there

While a layer computes, the next one is on its way. Its gradient is added up over the micro-batches in float32.

Shapes: b sequences of L tokens each (`tokens_bL` has the token to predict, too), D hidden values.
"""

from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor

from peers.models.torch_modes import standing_in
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


class Sums:
    """A part's weights on the device, and the float32 sums of their gradients."""

    def __init__(self, weights: list[Tensor]) -> None:
        self.weights = weights
        self.totals: dict[int, Tensor] = {}
        """By the weight's place, for those that got a gradient."""

    def take(self) -> None:
        """Moves the gradients of one backward pass into the sums."""
        for place, weight in enumerate(self.weights):
            if weight.grad is not None:
                total = self.totals.get(place)
                self.totals[place] = weight.grad.float().contiguous() if total is None else total.add_(weight.grad)
                weight.grad = None


class Gradients:
    """The gradients of one batch."""

    def __init__(self, parameters: Sequence[Tensor], copies: DeviceCopier, rounded: GradientSums) -> None:
        make_gradients(parameters)
        self._without = {id(each): each for each in parameters}
        self._copies = copies
        self._rounded = rounded

    def add(self, part: Part, sums: Sums) -> None:
        """Sends a part's sums to the host, and empties them. A tied weight comes twice, and all come each passage."""
        while sums.totals:
            place, total = sums.totals.popitem()
            parameter = part.parameters[place]
            assert parameter.grad is not None
            if self._without.pop(id(parameter), None) is not None:
                whole = total.to(parameter.dtype)
            else:
                (whole,) = self._copies.upload([parameter.grad]).wait()
                if whole.dtype == total.dtype:
                    whole += total
                else:
                    self._rounded.add(whole, total)
            self._copies.download(whole, parameter.grad)

    def end(self) -> None:
        """Leaves a parameter that no loss depends on without a gradient, as autograd does."""
        for parameter in self._without.values():
            parameter.grad = None


def make_gradients(parameters: Iterable[Tensor]) -> None:
    """Gives parameters memory for a gradient. It serves all steps until a base is scored: fresh pages are slow."""
    for parameter in parameters:
        if parameter.grad is None:
            parameter.grad = torch.empty_like(parameter)


@dataclass
class MicroBatch:
    """Some sequences on their way."""

    tokens_bL: Tensor
    weigh: Callable[[Tensor], Tensor]
    """Notes their loss, and returns the value whose gradient is wanted."""
    carried_bLD: Tensor = field(init=False)
    """The hidden states on the way to the head, and their gradient on the way back."""
    embedded: Callable[[], Tensor] = field(init=False)
    """Makes zeros like the embedding's output."""
    calls: list[LayerCall] = field(default_factory=list[LayerCall])
    inputs: list[Tensor] = field(default_factory=list[Tensor])
    routed: list[list[Tensor]] = field(default_factory=list[list[Tensor]])
    """Each layer's router logits, as leaves of the loss."""
    randomness: list[list[Tensor]] = field(default_factory=list[list[Tensor]])
    """The generators' states before the embedding and before each layer."""


@dataclass(frozen=True, kw_only=True)
class Passage:
    parts: Parts
    chain: Chain
    copies: DeviceCopier
    gradients: Gradients
    loss_of: Callable[[Tensor], Tensor]
    autocast: Callable[[], AbstractContextManager[object]]
    on_host: int
    """The first layers, whose inputs wait in host memory."""

    def run(self, batches: Sequence[MicroBatch]) -> None:
        """Adds the gradients of these micro-batches to those on the host. Some copies may be under way at the end."""
        parts, upload, places = self.parts, self.copies.upload, range(len(self.parts.layers))
        rest = Sums(upload(parts.rest.parameters).wait())
        with parts.rest.using(rest.weights):
            with torch.no_grad():
                with parts.embedding.using(upload(parts.embedding.parameters).wait()):
                    for batch in batches:
                        self._embed(batch)
                weights = Prefetcher(upload(each.parameters) for each in (*parts.layers, parts.head))
                for place in places:
                    self._forward(batches, place, weights.take())
            self.copies.finish()  # frees the inputs that have gone to the host
            self._score(batches, Sums(weights.take()), rest)
            self.copies.finish()  # frees the head's gradient
            weights = Prefetcher(upload(each.parameters) for each in reversed(parts.layers))
            inputs = Prefetcher(self._inputs(batches, place) for place in reversed(places))
            for place in reversed(places):
                self._backward(batches, place, Sums(weights.take()), inputs.take())
            self._learn_embedding(batches, rest)
        self.gradients.add(parts.rest, rest)

    def _embed(self, batch: MicroBatch) -> None:
        model, modules = self.parts.model, self.parts.layer_modules
        table = model.get_input_embeddings()

        def embedding(forward: Callable[..., Tensor], *arguments: Any, **named: Any) -> Tensor:
            found = forward(*arguments, **named)
            batch.embedded = partial(torch.zeros, found.shape, dtype=found.dtype, device=found.device)
            return found

        def layer(place: int, *arguments: Any, **named: Any) -> Any:
            if place == len(batch.calls):
                batch.carried_bLD, call = LayerCall.of(arguments, named)
                batch.calls.append(call)
            if place == len(modules) - 1:
                raise StopForwardError
            return as_output(batch.carried_bLD, self.chain.others[place])

        batch.randomness.append(_randomness(self.copies.kind))
        forwards = {each: partial(layer, place) for place, each in enumerate(modules)}
        with standing_in(forwards | {table: partial(embedding, table.forward)}), suppress(StopForwardError):
            self.loss_of(batch.tokens_bL)
        if len(batch.calls) < len(modules):
            raise NotStreamableError(model, "it leaves layers out at random")

    def _forward(self, batches: Sequence[MicroBatch], place: int, weights: list[Tensor]) -> None:
        module = self.parts.layer_modules[place]
        with self.parts.layers[place].using(weights):
            for batch in batches:
                batch.randomness.append(_randomness(self.copies.kind))
                batch.inputs.append(self._kept(batch.carried_bLD, place))
                with self.autocast(), collect_router_logits() as routed:
                    batch.carried_bLD = hidden_states_of(batch.calls[place].to(module, batch.carried_bLD))
                batch.routed.append([each.detach().requires_grad_() for each in routed])

    def _kept(self, hidden_bLD: Tensor, place: int) -> Tensor:
        if place >= self.on_host:
            return hidden_bLD
        kept_bLD = torch.empty(hidden_bLD.shape, dtype=hidden_bLD.dtype, device="cpu")
        self.copies.download(hidden_bLD, kept_bLD)
        return kept_bLD

    def _score(self, batches: Sequence[MicroBatch], head: Sums, rest: Sums) -> None:
        with self.parts.head.using(head.weights):
            for batch in batches:
                self._backward_from_loss(batch)
                head.take()
                rest.take()
        self.gradients.add(self.parts.head, head)

    def _backward_from_loss(self, batch: MicroBatch) -> None:
        last_bLD = batch.carried_bLD.detach().requires_grad_()
        given_bLD = last_bLD.clone()

        def embedding(*_: Any, **__: Any) -> Tensor:
            return batch.embedded()

        def layer(place: int, *_: Any, **__: Any) -> Any:
            supply_router_logits(batch.routed[place])
            return as_output(given_bLD, self.chain.others[place])

        forwards = {each: partial(layer, place) for place, each in enumerate(self.parts.layer_modules)}
        with standing_in(forwards | {self.parts.model.get_input_embeddings(): embedding}):
            loss = self.loss_of(batch.tokens_bL)
        batch.weigh(loss).backward()
        batch.carried_bLD = _gradient(last_bLD)

    def _inputs(self, batches: Sequence[MicroBatch], place: int) -> Upload:
        kept = [batch.inputs.pop() for batch in batches]
        return self.copies.upload(kept) if place < self.on_host else Upload(kept)

    def _backward(self, batches: Sequence[MicroBatch], place: int, sums: Sums, inputs: list[Tensor]) -> None:
        part, module = self.parts.layers[place], self.parts.layer_modules[place]
        with part.using(sums.weights):
            for batch in batches:
                input_bLD = inputs.pop(0).detach().requires_grad_()
                with (
                    _again(batch.randomness.pop(), self.copies.kind),
                    self.autocast(),
                    collect_router_logits() as routed,
                ):
                    outputs = [hidden_states_of(batch.calls.pop().to(module, input_bLD)), *routed]
                given = [batch.carried_bLD, *(each.grad for each in batch.routed.pop())]
                used = [output for output, each in zip(outputs, given, strict=True) if each is not None]
                torch.autograd.backward(used, [each for each in given if each is not None])
                batch.carried_bLD = _gradient(input_bLD)
                sums.take()
        self.gradients.add(part, sums)

    def _learn_embedding(self, batches: Sequence[MicroBatch], rest: Sums) -> None:
        part, first = self.parts.embedding, list[Tensor]()

        def layer(*arguments: Any, **named: Any) -> None:
            first.append(LayerCall.of(arguments, named)[0])
            raise StopForwardError

        sums = Sums(self.copies.upload(part.parameters).wait())
        with part.using(sums.weights), standing_in({self.parts.layer_modules[0]: layer}):
            for batch in batches:
                with _again(batch.randomness.pop(), self.copies.kind), suppress(StopForwardError):
                    self.loss_of(batch.tokens_bL)
                first.pop().backward(batch.carried_bLD)
                del batch.carried_bLD
                sums.take()
                rest.take()
        self.gradients.add(part, sums)


def _gradient(leaf: Tensor) -> Tensor:
    assert leaf.grad is not None, "the trial has seen a chain"
    return leaf.grad


def _randomness(kind: str) -> list[Tensor]:
    """The states of the CPU's generator, and of the device's."""
    module: Any = torch.get_device_module(kind)
    return [torch.get_rng_state(), *(() if kind == "cpu" else (module.get_rng_state(),))]


@contextmanager
def _again(states: list[Tensor], kind: str) -> Generator[None]:
    """Draws the random numbers that followed these states once more."""

    def restore(wanted: list[Tensor]) -> None:
        torch.set_rng_state(wanted[0])
        if kind != "cpu":
            torch.get_device_module(kind).set_rng_state(wanted[1])

    present = _randomness(kind)
    restore(states)
    try:
        yield
    finally:
        restore(present)
