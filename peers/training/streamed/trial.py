"""Checks, on a few tokens, that a model's layers can run one after the other. No weight's value matters.

That needs a chain: each layer takes the hidden states of the one before, and the loss takes those of the last. Nothing
else that was learned may reach a layer or the loss, except routers' logits. Autograd tells: here each layer's output
is a new leaf, so whatever depends on it asks for a gradient.

Shapes: L tokens of one sequence, D hidden values.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from peers.machine.device import cause_of, is_out_of_memory
from peers.training.streamed.parts import Call, NotStreamableError, Parts, hidden_in, standing_in

_TOKENS = 8


@dataclass(frozen=True)
class Chain:
    """The layers of a model, as its trial has shown them."""

    others: list[int | None]
    """For each layer, the places in its output besides the hidden states; None if that is no tuple."""
    token_bytes: int
    """The hidden states of one token between two layers."""


def try_chain(parts: Parts, loss_of: Callable[[Tensor], Tensor], kind: str, sequence_length: int) -> Chain:
    """Calls the loss once. The model lies on the device, or fetches its parts by itself.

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
        hidden_1LD, call = Call.of(arguments, named)
        is_next = place == len(outputs) and (not outputs or hidden_1LD is hidden_in(outputs[-1]))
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
    last_1LD = hidden_in(outputs[-1])
    aside = [each for each in _tensors((embedded, outputs)) if each is not last_1LD]
    reached: Any = torch.autograd.grad(loss, [each for each in aside if each.requires_grad], allow_unused=True)
    if any(each is not None for each in reached):
        raise NotStreamableError(model, "its loss takes more than the output of the last layer")
    return Chain(
        others=[None if isinstance(each, Tensor) else len(each) - 1 for each in outputs],
        token_bytes=-(-max(hidden_in(each).nbytes for each in outputs) // length),
    )


def _tensors(tree: Any) -> list[Tensor]:
    return [each for each in tree_leaves(tree) if isinstance(each, Tensor)]
