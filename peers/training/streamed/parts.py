"""Divides a causal LM of `transformers` into parts that visit the device one after the other.

This serves the streamed memory mode. A part's parameters stay in host memory. While it computes, its modules hold
copies on the device in their place.

The model's own `forward` runs with *stand-ins*, functions that temporarily replace its layers' `forward`, and a layer
runs without the model. So masks, positions, scales and losses remain the job of `transformers`, and no code here knows
an architecture. A *router* is the part of a mixture-of-experts layer that chooses experts. The loss may use its logits.

Shapes: b sequences of L tokens, D hidden values.
"""

import math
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
from peers.models.torch_modes import replaced_forwards
from swarm.errors import ModelError

_HIDDEN_STATES = "hidden_states"
_ROUTER_LOGITS = "router_logits"
_TRIAL_TOKENS = 8


class NotStreamableError(ModelError):
    """The layers of a model cannot run one after the other."""

    def __init__(self, model: Any, why: str) -> None:
        self.why = f"{type(model).__name__} cannot be streamed, since {why}"
        super().__init__(f"{self.why}: only a device that holds it in lean mode can train it")


class Part:
    """The parameters of some modules, which visit the device together."""

    def __init__(self, modules: Iterable[Any]) -> None:
        self._slots: list[tuple[dict[str, Any], str, Tensor]] = []
        """For each use of a parameter: the module's dictionary of parameters, the key in it, and the parameter."""
        for module in modules:
            for name, parameter in module._parameters.items():
                if parameter is not None:
                    self._slots.append((module._parameters, name, parameter))

        unique = {id(parameter): parameter for _, _, parameter in self._slots}
        self.parameters: list[Tensor] = list(unique.values())
        self.size_bytes = sum(parameter.nbytes for parameter in self.parameters)

    @contextmanager
    def using(self, copies: Sequence[Tensor]) -> Generator[None]:
        """Let the modules compute with copies of `parameters`, which collect the gradients."""
        pairs = zip(self.parameters, copies, strict=True)
        copy_of = {id(parameter): copy.requires_grad_(parameter.requires_grad) for parameter, copy in pairs}
        try:
            for table, name, parameter in self._slots:
                table[name] = copy_of[id(parameter)]
            yield
        finally:
            for table, name, parameter in self._slots:
                table[name] = parameter


@dataclass(frozen=True, kw_only=True)
class Parts:
    """A model divided into parts. A tied parameter belongs to both the embedding and the head."""

    model: Any
    layer_modules: list[nn.Module]
    embedding: Part
    layers: list[Part]
    head: Part
    rest: Part
    """All other parameters, such as the final norm. They stay on the device while the parts above take turns."""

    @property
    def layer_bytes(self) -> int:
        """The size of the largest layer's weights."""
        return max(layer.size_bytes for layer in self.layers)


def split_model(model: Any) -> Parts:
    """Divide a model into parts, taking the decoder's largest list of modules as its layers.

    Raises:
        NotStreamableError: The model has no list of layers, or no head.
    """
    lists = [module for module in model.get_decoder().modules() if isinstance(module, nn.ModuleList) and len(module)]
    if not lists:
        raise NotStreamableError(model, "it has no list of layers")
    layers = list(max(lists, key=_count_parameters))
    embedding = model.get_input_embeddings()
    head = model.get_output_embeddings()
    if head is None:
        raise NotStreamableError(model, "it names no head")

    assigned = {module for root in (embedding, *layers, head) for module in root.modules()}
    return Parts(
        model=model,
        layer_modules=layers,
        embedding=Part(embedding.modules()),
        layers=[Part(layer.modules()) for layer in layers],
        head=Part(head.modules()),
        rest=Part(module for module in model.modules() if module not in assigned),
    )


def _count_parameters(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters())


class StopForwardError(Exception):
    """Raised by a stand-in to end the model's `forward` early."""


@dataclass(frozen=True)
class LayerCall:
    """The arguments that a model passes to a layer besides the hidden states, kept so that the call can be replayed."""

    arguments: tuple[Any, ...]
    named: dict[str, Any]
    is_hidden_named: bool
    """Whether the hidden states were passed by keyword."""

    @staticmethod
    def capture(arguments: tuple[Any, ...], named: dict[str, Any]) -> tuple[Any, LayerCall]:
        """Split a layer's arguments into the hidden states [b, L, D] and all the others."""
        hidden_bLD = arguments[0] if arguments else named.get(_HIDDEN_STATES)
        others = {name: value for name, value in named.items() if name != _HIDDEN_STATES}
        return hidden_bLD, LayerCall(arguments[1:], others, is_hidden_named=not arguments)

    def replay(self, forward: Callable[..., Any], hidden_BLD: Tensor) -> Any:
        """Call a layer with copies, so it cannot change its input or leave anything in a dictionary for a later one."""
        arguments = [_copy_if_mapping(value) for value in self.arguments]
        named = {name: _copy_if_mapping(value) for name, value in self.named.items()}
        if self.is_hidden_named:
            return forward(**named, **{_HIDDEN_STATES: hidden_BLD.clone()})
        return forward(hidden_BLD.clone(), *arguments, **named)


def _copy_if_mapping(value: Any) -> Any:
    return copy(value) if isinstance(value, MutableMapping) else value


def hidden_states_of(output: Any) -> Tensor:
    """Return the hidden states in a layer's output."""
    return output if isinstance(output, Tensor) else output[0]


def as_output(hidden_BLD: Tensor, extra_outputs: int | None) -> Any:
    """Return hidden states as a layer would: alone, or in a tuple with a None for each of its `extra_outputs`."""
    if extra_outputs is None:
        return hidden_BLD
    placeholders = [None] * extra_outputs
    return (hidden_BLD, *placeholders)


@contextmanager
def collect_router_logits() -> Generator[list[Tensor]]:
    """Collect the logits of the routers that run, if the model's loss needs them. `transformers` has no public way."""
    logits: list[Tensor] = []
    token = _active_collector.set({_ROUTER_LOGITS: logits})
    try:
        yield logits
    finally:
        _active_collector.reset(token)


def supply_router_logits(logits: Sequence[Tensor]) -> None:
    """Give a layer's router logits to the `forward` that is running, as the routers' hooks would."""
    collected: dict[str, list[Tensor]] = _active_collector.get() or {}
    collected.get(_ROUTER_LOGITS, []).extend(logits)


@dataclass(frozen=True)
class Chain:
    """What `check_chain` has learned about a model's layers."""

    extra_outputs: list[int | None]
    """For each layer, the number of items in its output besides the hidden states, or None if that is no tuple."""
    token_bytes: int
    """The size of one token's hidden states between two layers."""


def check_chain(parts: Parts, loss_of: Callable[[Tensor], Tensor], kind: str, sequence_length: int) -> Chain:
    """Check, on a few tokens, that a model's layers can run one after the other. The weights' values do not matter.

    That needs a chain: each layer takes the hidden states of the one before, and the loss takes those of the last.
    Nothing else that was learned may reach a layer or the loss, except routers' logits. Autograd reveals this, because
    here each layer's output is a new leaf, so whatever depends on it asks for a gradient.

    The loss is called once. The model must be on the device, or fetch its parts by itself.

    Raises:
        NotStreamableError: The layers do not form a chain.
    """
    model = parts.model
    length = min(_TRIAL_TOKENS, sequence_length)
    trial = _ChainTrial(parts)
    try:
        with replaced_forwards(trial.stand_ins()), torch.enable_grad():
            loss = loss_of(torch.zeros(1, length + 1, dtype=torch.int64, device=kind))
    except (RuntimeError, LookupError, TypeError, ValueError, AttributeError) as error:
        if is_out_of_memory(error):
            raise
        reason = f"a layer fails by itself ({type(error).__name__}: {cause_of(error)})"
        raise NotStreamableError(model, reason) from None

    outputs = trial.layer_outputs
    if len(outputs) != len(parts.layers) or len(trial.embedding_outputs) != 1:
        raise NotStreamableError(model, "it does not call its embedding and each of its layers once")
    if trial.depends_on_earlier_outputs(loss):
        raise NotStreamableError(model, "its loss takes more than the output of the last layer")

    max_hidden_bytes = max(hidden_states_of(output).nbytes for output in outputs)
    return Chain(
        extra_outputs=[None if isinstance(output, Tensor) else len(output) - 1 for output in outputs],
        token_bytes=math.ceil(max_hidden_bytes / length),
    )


class _ChainTrial:
    """Records one forward pass, in which the output of the embedding and of each layer becomes a leaf for autograd."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts
        self.embedding_outputs: list[Tensor] = []
        self.layer_outputs: list[Any] = []

    def stand_ins(self) -> dict[nn.Module, Callable[..., Any]]:
        """Return the recording `forward` for each layer and for the embedding."""
        forwards: dict[nn.Module, Callable[..., Any]] = {}
        for index, module in enumerate(self._parts.layer_modules):
            forwards[module] = partial(self._run_layer, index, module.forward)
        embedding = self._parts.model.get_input_embeddings()
        forwards[embedding] = partial(self._run_embedding, embedding.forward)
        return forwards

    def depends_on_earlier_outputs(self, loss: Tensor) -> bool:
        """Return whether the loss depends on any recorded output but the last layer's hidden states."""
        last_1LD = hidden_states_of(self.layer_outputs[-1])
        leaves = _tensors_in((self.embedding_outputs, self.layer_outputs))
        other_leaves = [leaf for leaf in leaves if leaf is not last_1LD and leaf.requires_grad]
        gradients: Any = torch.autograd.grad(loss, other_leaves, allow_unused=True)
        return any(gradient is not None for gradient in gradients)

    def _run_embedding(self, forward: Callable[..., Tensor], *arguments: Any, **named: Any) -> Tensor:
        leaf = forward(*arguments, **named).detach().requires_grad_()
        self.embedding_outputs.append(leaf)
        return leaf.clone()

    def _run_layer(self, index: int, forward: Callable[..., Any], *arguments: Any, **named: Any) -> Any:
        model = self._parts.model
        outputs = self.layer_outputs
        hidden_1LD, call = LayerCall.capture(arguments, named)
        is_next = index == len(outputs) and (not outputs or hidden_1LD is hidden_states_of(outputs[-1]))
        if not (is_next and isinstance(hidden_1LD, Tensor)):
            raise NotStreamableError(model, "a layer does not simply take the output of the one before it")
        if any(tensor.requires_grad for tensor in _tensors_in((call.arguments, call.named))):
            raise NotStreamableError(model, "its layers take learned values besides the hidden states")

        with torch.no_grad():
            output = call.replay(forward, hidden_1LD)
        outputs.append(tree_map_only(Tensor, _as_leaf, output))
        return outputs[-1]


def _as_leaf(tensor: Tensor) -> Tensor:
    return tensor.detach().requires_grad_(tensor.is_floating_point())


def _tensors_in(tree: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(tree) if isinstance(leaf, Tensor)]
