"""Divides a causal LM of `transformers` into parts that visit the device one after the other.

A part's parameters stay in host memory. While it computes, its modules hold copies on the device in their place.

The model's own `forward` runs with stand-ins for its layers, and a layer runs without the model. So masks, positions,
scales and losses stay the business of `transformers`, and no code here knows an architecture.

Shapes: b sequences of L tokens, D hidden values.
"""

from collections.abc import Callable, Generator, Iterable, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn
from transformers.utils.output_capturing import _active_collector  # pyright: ignore[reportPrivateUsage]

from swarm.errors import ModelError

_HIDDEN, _ROUTED = "hidden_states", "router_logits"


class NotStreamableError(ModelError):
    """The layers of a model cannot run one after the other."""

    def __init__(self, model: Any, why: str) -> None:
        self.why = f"{type(model).__name__} cannot be streamed, since {why}"
        super().__init__(f"{self.why}: only a device that holds it on the lean rung can train it")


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


def parts_of(model: Any) -> Parts:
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


class EnoughError(Exception):
    """A stand-in ends the model's `forward` with it."""


@dataclass(frozen=True)
class Call:
    """A layer's arguments besides the hidden states."""

    arguments: tuple[Any, ...]
    named: dict[str, Any]
    is_hidden_named: bool

    @staticmethod
    def of(arguments: tuple[Any, ...], named: dict[str, Any]) -> tuple[Any, "Call"]:
        """The hidden states [b, L, D] among a layer's arguments, and all others."""
        others = {name: each for name, each in named.items() if name != _HIDDEN}
        return arguments[0] if arguments else named.get(_HIDDEN), Call(arguments[1:], others, not arguments)

    def to(self, forward: Callable[..., Any], hidden_BLD: Tensor) -> Any:
        """Calls a layer. It cannot change its input, or leave anything for a later layer in a dictionary."""
        arguments, named = map(_own, self.arguments), {name: _own(each) for name, each in self.named.items()}
        if self.is_hidden_named:
            return forward(**named, **{_HIDDEN: hidden_BLD.clone()})
        return forward(hidden_BLD.clone(), *arguments, **named)


def _own(value: Any) -> Any:
    return copy(value) if isinstance(value, MutableMapping) else value


def hidden_in(output: Any) -> Tensor:
    """The hidden states in a layer's output."""
    return output if isinstance(output, Tensor) else output[0]


def as_output(hidden_BLD: Tensor, others: int | None) -> Any:
    """A layer's output: the hidden states alone, or a tuple with so many other places."""
    return hidden_BLD if others is None else (hidden_BLD, *[None] * others)


@contextmanager
def standing_in(forwards: Mapping[nn.Module, Callable[..., Any]]) -> Generator[None]:
    """Replaces the `forward` of some modules. Their hooks still run."""
    before = {module: vars(module).get("forward") for module in forwards}
    try:
        for module, forward in forwards.items():
            vars(module)["forward"] = forward
        yield
    finally:
        for module, forward in before.items():
            del vars(module)["forward"]
            if forward is not None:
                vars(module)["forward"] = forward


@contextmanager
def router_logits() -> Generator[list[Tensor]]:
    """Collects the logits of the routers that run, if the model's loss needs them. `transformers` has no public way."""
    found: list[Tensor] = []
    token = _active_collector.set({_ROUTED: found})
    try:
        yield found
    finally:
        _active_collector.reset(token)


def hand_in(logits: Sequence[Tensor]) -> None:
    """Gives a layer's router logits to the `forward` that is running, as the routers' hooks would."""
    collected: dict[str, list[Tensor]] = _active_collector.get() or {}
    collected.get(_ROUTED, []).extend(logits)
