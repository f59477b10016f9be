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
from peers.models.torch_modes import outside_of_modes, wide_product_dtype

_TINY, _HUGE = 2.0**-20, 2.0**60
"""A soft cap leaves the first product as it is, and turns the second into the cap."""
_WORDS_AT_ONCE = 4096


@dataclass(frozen=True)
class Logits:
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

    No weight is read, so the model may be sharded, fake or on the meta device.
    """
    return _logits_of(model) is not None


Finish = Callable[[Any, Tensor, nn.Linear, Logits], Tensor]
"""Makes a loss from the model's output, the head's input [B, L, D], the head, and what follows the head."""


class Bypass:
    """Skips a model's head during `call`. At other times the model works as before."""

    def __init__(self, model: Any, logits: Logits) -> None:
        # The hooks stay on the model, since `torch.compile` cannot trace adding and removing them.
        self._head = model.get_output_embeddings()
        self._logits = logits
        self._finish: Finish | None = None
        self._hidden_BLD: Tensor | None = None
        self._head.bypass, self._head.forward = self, self._instead_of_head
        model.register_forward_hook(self._after_forward, prepend=True)  # before FSDP's, which may free the weights

    @staticmethod
    def of(model: Any) -> "Bypass":
        """The model's bypass; the first call makes it. Raises ValueError without `has_plain_head`."""
        if (made := getattr(model.get_output_embeddings(), "bypass", None)) is not None:
            return made
        if (logits := _logits_of(model)) is None:
            raise ValueError(f"{type(model).__name__} has no plain head")
        return Bypass(model, logits)

    def call(self, model: Any, arguments: dict[str, Any], finish: Finish) -> Tensor:
        """Calls the model, and returns the result of `finish`."""
        self._finish = finish
        try:
            return model(**arguments)
        finally:
            self._finish = self._hidden_BLD = None

    def _instead_of_head(self, hidden_BLD: Tensor) -> Tensor:
        if self._finish is None:
            return type(self._head).forward(self._head, hidden_BLD)
        self._hidden_BLD = hidden_BLD
        return hidden_BLD.new_empty(*hidden_BLD.shape[:-1], 0)

    def _after_forward(self, _model: Any, _inputs: Any, output: Any) -> Any:
        if self._finish is None or self._hidden_BLD is None:
            return output
        return self._finish(output, self._hidden_BLD, self._head, self._logits)


def _logits_of(model: Any) -> Logits | None:
    """None if the model does anything else to its head's products."""
    head = getattr(model, "get_output_embeddings", lambda: None)()
    if head is None or type(head) not in (nn.Linear, FrozenLinear, Bf16Head):
        return None
    try:
        return outside_of_modes(lambda: _measure(model, head))
    except (AttributeError, TypeError, ValueError, IndexError, RuntimeError):
        return None


def _measure(model: Any, head: nn.Linear) -> Logits | None:
    """Runs the model's `forward` with stand-ins for its layers and its head, and fits `Logits` to the outcome."""
    words = head.out_features
    products_BLV = torch.stack(
        [torch.full([words], _TINY), torch.full([words], _HUGE), torch.linspace(-100, 100, words)]
    )[None]
    hidden = _HiddenStates(torch.zeros(1, 3, head.in_features))
    layers = {model.base_model, model.get_decoder()} - {model}
    if not layers:
        return None
    before = {module: vars(module).get("forward") for module in (*layers, head)}
    try:
        for module in layers:
            module.forward = _returning(hidden)
        vars(head)["forward"] = _returning(products_BLV.clone())
        logits_BLV = model.forward(input_ids=torch.zeros(1, 3, dtype=torch.int64)).logits  # without FSDP's hooks
    finally:
        for module, forward in before.items():
            vars(module).pop("forward", None)
            if forward is not None:
                module.forward = forward
    scale, most = float(logits_BLV[0, 0, 0]) / _TINY, float(logits_BLV[0, 1, 0])
    fitted = Logits(scale, cap=most if most < scale * _HUGE / 2 else 0.0)
    is_right = logits_BLV.shape == products_BLV.shape and torch.allclose(fitted.of(products_BLV), logits_BLV.float())
    return fitted if is_right else None


def _returning(output: object) -> Callable[..., Any]:
    def forward(*_: Any, **__: Any) -> object:
        return output

    return forward


class _HiddenStates:
    """The output of a model's layers, with nothing but the last hidden states."""

    def __init__(self, hidden_BLD: Tensor) -> None:
        self.last_hidden_state = hidden_BLD

    def __getitem__(self, place: int) -> Tensor:
        return (self.last_hidden_state,)[place]

    def __getattr__(self, name: str) -> None:
        return None
