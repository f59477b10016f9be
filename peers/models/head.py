"""Finds out how a model makes its logits, and lets a loss take the place of its head.

The *head* is the model's last linear layer, and its raw outputs are called *products* here. Some models scale these, or
soft-cap them with `cap * tanh(x / cap)`, to make the logits. A loss that never holds all logits (`loss.py`) needs that
transform, and the head's input. Both are found through the model's own `forward`, because under FSDP the head's weights
are whole only during that call.

Shapes: B sequences of L tokens, D hidden values, a vocabulary of V.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional

from peers.models.lora.frozen_layers import FrozenLinear
from peers.models.torch_modes import outside_of_modes, replaced_forwards, wide_product_dtype

# These products probe a model. A soft cap leaves the tiny one as it is, and turns the huge one into the cap.
_TINY = 2.0**-20
_HUGE = 2.0**60
_ROWS_AT_ONCE = 4096


@dataclass(frozen=True)
class LogitTransform:
    """How a model scales and soft-caps the products of its head to make logits. A cap of 0 means none."""

    scale: float
    cap: float

    def apply_in_place(self, products: Tensor) -> Tensor:
        """Turn the head's products into logits, in place."""
        if self.cap:
            return products.mul_(self.scale / self.cap).tanh_().mul_(self.cap)
        return products if self.scale == 1 else products.mul_(self.scale)


class Bf16Head(nn.Linear):
    """A head whose weight is bfloat16. For products in another type, it casts a few rows at a time."""

    def forward(self, input: Tensor) -> Tensor:
        dtype = wide_product_dtype(input)
        if dtype == self.weight.dtype:
            return super().forward(input)

        pieces = [functional.linear(input.to(dtype), rows.to(dtype)) for rows in self.weight.split(_ROWS_AT_ONCE)]
        products = torch.cat(pieces, -1)
        bias = cast("Tensor | None", self.bias)
        return products if bias is None else products + bias


def has_plain_head(model: Any) -> bool:
    """Return whether a model's logits are the products of one linear layer, at most scaled and soft-capped.

    No weight is read, so the model may be sharded, fake or on the meta device. The `LogitTransform` that is found is
    stored as the head's attribute `logits`.
    """
    head: Any = getattr(model, "get_output_embeddings", lambda: None)()
    if type(head) not in (nn.Linear, FrozenLinear, Bf16Head):
        return False
    try:
        head.logits = outside_of_modes(lambda: _measure_transform(model, head))
    except AttributeError, TypeError, ValueError, IndexError, RuntimeError:
        return False
    return head.logits is not None


ComputeLoss = Callable[[Any, Tensor, nn.Linear, LogitTransform], Tensor]
"""A function that computes a loss from the model's output, the head's input [B, L, D], the head, and its transform."""


def call_without_head(model: Any, arguments: dict[str, Any], finish: ComputeLoss) -> Tensor:
    """Call a model that `has_plain_head`, skip its head, and return the result of `finish`."""
    head = model.get_output_embeddings()
    if getattr(head, "logits", None) is None and not has_plain_head(model):
        raise ValueError(f"{type(model).__name__} has no plain head")
    head_inputs: list[Tensor] = []

    def capture_input(hidden_BLD: Tensor) -> Tensor:
        head_inputs.append(hidden_BLD)
        return hidden_BLD.new_empty(*hidden_BLD.shape[:-1], 0)

    def compute_loss(_model: Any, _inputs: Any, output: Any) -> Tensor:
        return finish(output, head_inputs.pop(), head, head.logits)

    # The hook runs before FSDP's, which may free the weights.
    with replaced_forwards({head: capture_input}), model.register_forward_hook(compute_loss, prepend=True):
        return model(**arguments)


def _measure_transform(model: Any, head: nn.Linear) -> LogitTransform | None:
    """Run the model's `forward` with stand-ins for its layers and head, and return the transform that explains it."""
    # The head returns three rows of products: tiny ones, huge ones, and a range that tests the fitted transform.
    size = head.out_features
    rows = [torch.full([size], _TINY), torch.full([size], _HUGE), torch.linspace(-100, 100, size)]
    products_BLV = torch.stack(rows)[None]
    hidden = _HiddenStates(torch.zeros(1, len(rows), head.in_features))
    bodies = {model.base_model, model.get_decoder()} - {model}
    if not bodies:
        return None

    forwards: Any = dict.fromkeys(bodies, lambda *_, **__: hidden)  # pyright: ignore[reportUnknownLambdaType]
    with replaced_forwards(forwards | {head: lambda _: products_BLV.clone()}):  # pyright: ignore[reportUnknownLambdaType]
        # Calling `forward` directly avoids FSDP's hooks.
        logits_BLV = model.forward(input_ids=torch.zeros(1, len(rows), dtype=torch.int64)).logits

    scale = float(logits_BLV[0, 0, 0]) / _TINY
    huge_logit = float(logits_BLV[0, 1, 0])
    is_capped = huge_logit < scale * _HUGE / 2
    fitted = LogitTransform(scale, cap=huge_logit if is_capped else 0.0)
    is_right = logits_BLV.shape == products_BLV.shape and torch.allclose(
        fitted.apply_in_place(products_BLV), logits_BLV.float()
    )
    return fitted if is_right else None


class _HiddenStates:
    """A stand-in for the output of a model's layers. It has the last hidden states, and None for any other field."""

    def __init__(self, hidden_BLD: Tensor) -> None:
        self.last_hidden_state = hidden_BLD

    def __getitem__(self, index: int) -> Tensor:
        return (self.last_hidden_state,)[index]

    def __getattr__(self, name: str) -> None:
        return None
