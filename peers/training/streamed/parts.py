"""Divides a causal LM of `transformers` into parts that visit the device one after the other.

A part's parameters stay in host memory. While it computes, its modules hold copies on the device in their place.

The model's own `forward` runs with stand-ins for its layers, and a layer runs without the model. So masks, positions,
scales and losses stay the business of `transformers`, and no code here knows an architecture.

Shapes: b sequences of L tokens, D hidden values.
"""

from collections.abc import Callable, Generator, Iterable, MutableMapping, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only
from transformers.utils.output_capturing import _active_collector  # pyright: ignore[reportPrivateUsage]

from peers.machine.device import cause_of, is_out_of_memory
from peers.models.torch_modes import standing_in
from swarm.errors import ModelError

_HIDDEN, _ROUTED = "hidden_states", "router_logits"
_TOKENS = 8


class NotStreamableError(ModelError):
    """The layers of a model cannot run one after the other."""

    def __init__(self, model: Any, why: str) -> None:
        self.why = f"{type(model).__name__} cannot be streamed, since {why}"
        super().__init__(f"{self.why}: only a device that holds it in lean mode can train it")


class Part:
    """The parameters of some modules."""

    def __init__(self, modules: Iterable[Any]) -> None:
        self._places = [
            (module._parameters, name, parameter)
            for module in modules
            for name, parameter in module._parameters.items()
            if parameter is not None
        ]
        self.parameters: list[Tensor] = list({id(each): each for _, _, each in self._places}.values())
        self.size_bytes = sum(each.nbytes for each in self.parameters)

    @contextmanager
    def using(self, copies: Sequence[Tensor]) -> Generator[None]:
        """Lets the modules compute with copies of `parameters`, which collect the gradients."""
        pairs = zip(self.parameters, copies, strict=True)
        copy_of = {id(parameter): copy.requires_grad_(parameter.requires_grad) for parameter, copy in pairs}
        try:
            for held, name, parameter in self._places:
                held[name] = copy_of[id(parameter)]
            yield
        finally:
            for held, name, parameter in self._places:
                held[name] = parameter


@dataclass(frozen=True, kw_only=True)
class Parts:
    """A whole model. A tied parameter belongs to both embedding and head."""

    model: Any
    layer_modules: list[nn.Module]
    embedding: Part
    layers: list[Part]
    head: Part
    rest: Part
    """Norms and the like, which stay on the device for a whole passage."""

    @property
    def layer_bytes(self) -> int:
        """The weights of the largest layer."""
        return max(each.size_bytes for each in self.layers)


def split_model(model: Any) -> Parts:
    """Takes the decoder's largest list of modules for its layers. Raises NotStreamableError if it has none."""
    lists = [each for each in model.get_decoder().modules() if isinstance(each, nn.ModuleList) and len(each)]
    if not lists:
        raise NotStreamableError(model, "it has no list of layers")
    layers = list(max(lists, key=lambda each: sum(parameter.numel() for parameter in each.parameters())))
    embedding, head = model.get_input_embeddings(), model.get_output_embeddings()
    if head is None:
        raise NotStreamableError(model, "it names no head")
    apart = {module for each in (embedding, *layers, head) for module in each.modules()}
    return Parts(
        model=model,
        layer_modules=layers,
        embedding=Part(embedding.modules()),
        layers=[Part(each.modules()) for each in layers],
        head=Part(head.modules()),
        rest=Part(each for each in model.modules() if each not in apart),
    )


class StopForwardError(Exception):
    """A stand-in ends the model's `forward` with it."""


@dataclass(frozen=True)
class LayerCall:
    """A layer's arguments besides the hidden states."""

    arguments: tuple[Any, ...]
    named: dict[str, Any]
    is_hidden_named: bool

    @staticmethod
    def of(arguments: tuple[Any, ...], named: dict[str, Any]) -> tuple[Any, "LayerCall"]:
        """The hidden states [b, L, D] among a layer's arguments, and all others."""
        others = {name: each for name, each in named.items() if name != _HIDDEN}
        return arguments[0] if arguments else named.get(_HIDDEN), LayerCall(arguments[1:], others, not arguments)

    def to(self, forward: Callable[..., Any], hidden_BLD: Tensor) -> Any:
        """Calls a layer. It cannot change its input, or leave anything for a later layer in a dictionary."""
        arguments, named = map(_own, self.arguments), {name: _own(each) for name, each in self.named.items()}
        if self.is_hidden_named:
            return forward(**named, **{_HIDDEN: hidden_BLD.clone()})
        return forward(hidden_BLD.clone(), *arguments, **named)


def _own(value: Any) -> Any:
    return copy(value) if isinstance(value, MutableMapping) else value


def hidden_states_of(output: Any) -> Tensor:
    """The hidden states in a layer's output."""
    return output if isinstance(output, Tensor) else output[0]


def as_output(hidden_BLD: Tensor, others: int | None) -> Any:
    """A layer's output: the hidden states alone, or a tuple with so many other places."""
    return hidden_BLD if others is None else (hidden_BLD, *[None] * others)


@contextmanager
def collect_router_logits() -> Generator[list[Tensor]]:
    """Collects the logits of the routers that run, if the model's loss needs them. `transformers` has no public way."""
    found: list[Tensor] = []
    token = _active_collector.set({_ROUTED: found})
    try:
        yield found
    finally:
        _active_collector.reset(token)


def supply_router_logits(logits: Sequence[Tensor]) -> None:
    """Gives a layer's router logits to the `forward` that is running, as the routers' hooks would."""
    collected: dict[str, list[Tensor]] = _active_collector.get() or {}
    collected.get(_ROUTED, []).extend(logits)


@dataclass(frozen=True)
class Chain:
    """The layers of a model, as its trial has shown them."""

    others: list[int | None]
    """For each layer, the places in its output besides the hidden states; None if that is no tuple."""
    token_bytes: int
    """The hidden states of one token between two layers."""


def check_chain(parts: Parts, loss_of: Callable[[Tensor], Tensor], kind: str, sequence_length: int) -> Chain:
    """Checks, on a few tokens, that a model's layers can run one after the other. No weight's value matters.

    That needs a chain: each layer takes the hidden states of the one before, and the loss takes those of the last.
    Nothing else that was learned may reach a layer or the loss, except routers' logits. Autograd tells: here each
    layer's output is a new leaf, so whatever depends on it asks for a gradient.

    Calls the loss once. The model lies on the device, or fetches its parts by itself.

    Raises:
        NotStreamableError: the layers are no chain.
    """
    model, length = parts.model, min(_TOKENS, sequence_length)
    embedded: list[Tensor] = []
    outputs: list[Any] = []

    def embedding(forward: Callable[..., Tensor], *arguments: Any, **named: Any) -> Tensor:
        embedded.append(forward(*arguments, **named).detach().requires_grad_())
        return embedded[-1].clone()

    def layer(place: int, forward: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        hidden_1LD, call = LayerCall.of(arguments, named)
        is_next = place == len(outputs) and (not outputs or hidden_1LD is hidden_states_of(outputs[-1]))
        if not (is_next and isinstance(hidden_1LD, Tensor)):
            raise NotStreamableError(model, "a layer does not simply take the output of the one before it")
        if any(each.requires_grad for each in _tensors((call.arguments, call.named))):
            raise NotStreamableError(model, "its layers take learned values besides the hidden states")
        with torch.no_grad():
            output = call.to(forward, hidden_1LD)
        outputs.append(
            tree_map_only(Tensor, lambda each: each.detach().requires_grad_(each.is_floating_point()), output)
        )
        return outputs[-1]

    table = model.get_input_embeddings()
    forwards = {each: partial(layer, place, each.forward) for place, each in enumerate(parts.layer_modules)}
    try:
        with standing_in(forwards | {table: partial(embedding, table.forward)}), torch.enable_grad():
            loss = loss_of(torch.zeros(1, length + 1, dtype=torch.int64, device=kind))
    except (RuntimeError, LookupError, TypeError, ValueError, AttributeError) as error:
        if is_out_of_memory(error):
            raise
        raise NotStreamableError(
            model, f"a layer fails by itself ({type(error).__name__}: {cause_of(error)})"
        ) from None
    if len(outputs) != len(parts.layers) or len(embedded) != 1:
        raise NotStreamableError(model, "it does not call its embedding and each of its layers once")
    last_1LD = hidden_states_of(outputs[-1])
    aside = [each for each in _tensors((embedded, outputs)) if each is not last_1LD]
    reached: Any = torch.autograd.grad(loss, [each for each in aside if each.requires_grad], allow_unused=True)
    if any(each is not None for each in reached):
        raise NotStreamableError(model, "its loss takes more than the output of the last layer")
    return Chain(
        others=[None if isinstance(each, Tensor) else len(each) - 1 for each in outputs],
        token_bytes=-(-max(hidden_states_of(each).nbytes for each in outputs) // length),
    )


def _tensors(tree: Any) -> list[Tensor]:
    return [each for each in tree_leaves(tree) if isinstance(each, Tensor)]
