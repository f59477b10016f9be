"""Runs a model's own `forward` with stand-ins for its layers, and a layer without the model.

So masks, positions, scales and losses stay the business of `transformers`, and no code here knows an architecture.

Shapes: b sequences of L tokens, D hidden values.
"""

from collections.abc import Callable, Generator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager
from copy import copy
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn
from transformers.utils.output_capturing import _active_collector  # pyright: ignore[reportPrivateUsage]

_HIDDEN, _ROUTED = "hidden_states", "router_logits"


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
