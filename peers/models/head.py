"""Finds out how a model makes its logits, and lets a loss take the place of its head.

Both go through the model's own `forward`. Under FSDP the head's weights are only whole during that call.

Shapes: B sequences of L tokens, D hidden values, V words.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional

from peers.models.lora.frozen_layers import FrozenLinear
from peers.models.torch_modes import outside_of_modes, replaced_forwards, wide_product_dtype

_TINY, _HUGE = 2.0**-20, 2.0**60
"""A soft cap leaves the first product as it is, and turns the second into the cap."""
_WORDS_AT_ONCE = 4096


@dataclass(frozen=True)
class LogitTransform:
    """Says how a model scales and soft-caps the products of its head. A cap of 0 is none."""

    scale: float
    cap: float

    def of(self, products: Tensor) -> Tensor:
        """The logits, in the memory of the products."""
        if self.cap:
            return products.mul_(self.scale / self.cap).tanh_().mul_(self.cap)
        return products if self.scale == 1 else products.mul_(self.scale)


class Bf16Head(nn.Linear):
    """A head whose weight is bfloat16. For products in another type it casts a few words at a time."""

    def forward(self, input: Tensor) -> Tensor:
        dtype = wide_product_dtype(input)
        if dtype == self.weight.dtype:
            return super().forward(input)
        pieces = [functional.linear(input.to(dtype), each.to(dtype)) for each in self.weight.split(_WORDS_AT_ONCE)]
        products, bias = torch.cat(pieces, -1), cast("Tensor | None", self.bias)
        return products if bias is None else products + bias


def has_plain_head(model: Any) -> bool:
    """Whether the logits are the products of one linear layer, at most scaled and soft-capped.

    No weight is read, so the model may be sharded, fake or on the meta device. The head keeps its `LogitTransform`.
    """
    head: Any = getattr(model, "get_output_embeddings", lambda: None)()
    if type(head) not in (nn.Linear, FrozenLinear, Bf16Head):
        return False
    try:
        head.logits = outside_of_modes(lambda: _measure(model, head))
    except (AttributeError, TypeError, ValueError, IndexError, RuntimeError):
        return False
    return head.logits is not None


Finish = Callable[[Any, Tensor, nn.Linear, LogitTransform], Tensor]
"""Makes a loss from the model's output, the head's input [B, L, D], the head, and what follows the head."""


def call_without_head(model: Any, arguments: dict[str, Any], finish: Finish) -> Tensor:
    """Calls a model with `has_plain_head`, skips the head, and returns the result of `finish`."""
    head, inputs = model.get_output_embeddings(), list[Tensor]()
    if getattr(head, "logits", None) is None and not has_plain_head(model):
        raise ValueError(f"{type(model).__name__} has no plain head")

    def instead(hidden_BLD: Tensor) -> Tensor:
        inputs.append(hidden_BLD)
        return hidden_BLD.new_empty(*hidden_BLD.shape[:-1], 0)

    def after(_model: Any, _inputs: Any, output: Any) -> Tensor:
        return finish(output, inputs.pop(), head, head.logits)

    # The hook runs before FSDP's, which may free the weights.
    with replaced_forwards({head: instead}), model.register_forward_hook(after, prepend=True):
        return model(**arguments)


def _measure(model: Any, head: nn.Linear) -> LogitTransform | None:
    """Runs the model's `forward` with stand-ins for its layers and its head, and fits `LogitTransform` to the outcome."""
    words = head.out_features
    products_BLV = torch.stack(
        [torch.full([words], _TINY), torch.full([words], _HUGE), torch.linspace(-100, 100, words)]
    )[None]
    hidden = _HiddenStates(torch.zeros(1, 3, head.in_features))
    layers = {model.base_model, model.get_decoder()} - {model}
    if not layers:
        return None
    forwards: Any = dict.fromkeys(layers, lambda *_, **__: hidden)  # pyright: ignore[reportUnknownLambdaType]
    with replaced_forwards(forwards | {head: lambda _: products_BLV.clone()}):  # pyright: ignore[reportUnknownLambdaType]
        logits_BLV = model.forward(input_ids=torch.zeros(1, 3, dtype=torch.int64)).logits  # without FSDP's hooks
    scale, most = float(logits_BLV[0, 0, 0]) / _TINY, float(logits_BLV[0, 1, 0])
    fitted = LogitTransform(scale, cap=most if most < scale * _HUGE / 2 else 0.0)
    is_right = logits_BLV.shape == products_BLV.shape and torch.allclose(fitted.of(products_BLV), logits_BLV.float())
    return fitted if is_right else None


class _HiddenStates:
    """The output of a model's layers, with nothing but the last hidden states."""

    def __init__(self, hidden_BLD: Tensor) -> None:
        self.last_hidden_state = hidden_BLD

    def __getitem__(self, place: int) -> Tensor:
        return (self.last_hidden_state,)[place]

    def __getattr__(self, name: str) -> None:
        return None
