"""Layers whose frozen weights are stored in 16 bits or NF4, and that compute in float32 or in autocast's type.

NF4 is bitsandbytes' 4-bit format (`nf4.py`). A layer converts its weights for each matrix product, in the forward and
again in the backward pass. Autograd keeps only the stored weights. Between the layers everything is as in a float32
model.

Shapes: a matrix has O rows of I weights.
"""

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from transformers.pytorch_utils import Conv1D

from peers.models.lora.nf4 import dequantise_nf4
from peers.models.torch_modes import float32_output, wide_product_dtype

CONVERSION_PIECE_ELEMENTS = 2**26
"""The number of 16-bit weights that a matrix product converts in one piece."""


class FrozenLinear(nn.Linear):
    """A linear layer with frozen weights. In NF4, `weight` holds the codes [O, I / 2], and `scales` is set."""

    scales: Tensor | None

    def forward(self, input: Tensor) -> Tensor:
        return _affine(self, input, is_transposed=True)  # a linear layer computes input @ weight.T


class FrozenConv1D(Conv1D):
    """The same for GPT-2's linear layer, whose matrix has a row for each input."""

    scales: Tensor | None

    def forward(self, x: Tensor) -> Tensor:
        return _affine(self, x, is_transposed=False)


_FROZEN_CLASSES: dict[type, Any] = {nn.Linear: FrozenLinear, Conv1D: FrozenConv1D}


def install_converting_layers(model: nn.Module) -> None:
    """Make each of a model's layers convert its weights as it computes. Their names and weights stay."""
    for module in model.modules():
        layer_class = nn.Linear if type(module).__name__ == "FalconLinear" else type(module)  # it computes the same
        if layer_class in _FROZEN_CLASSES:
            module.__class__ = _FROZEN_CLASSES[layer_class]
            module.register_buffer("scales", None, persistent=False)
        elif isinstance(module, nn.Embedding):
            module.register_forward_hook(float32_output)
        elif has_large_weights(module):
            module.forward = partial(_converting_forward, module)


def has_large_weights(module: nn.Module) -> bool:
    """Return whether a module's own matrices stay in 16 bits or less. Norms, biases and routers are float32."""
    is_stack_of_experts = "Expert" in type(module).__name__ and any(
        weight.ndim > 1 for weight in module.parameters(recurse=False)
    )
    return is_stack_of_experts or isinstance(module, nn.Linear | Conv1D | nn.Embedding)


def _converting_forward(module: Any, inputs: Tensor, *others: Any, **named: Any) -> Any:
    """Run any other layer, such as stacked experts, on converted weights. The backward pass converts them again."""
    dtype = wide_product_dtype(inputs)  # autocast's type, or else float32

    def compute(inputs: Tensor, *others: Any) -> Any:
        converted = copy.copy(module)
        converted._parameters = {
            name: None if weight is None else weight.to(dtype) for name, weight in module._parameters.items()
        }
        return type(module).forward(converted, inputs, *others, **named)

    if all(weight.dtype == dtype for weight in module.parameters(recurse=False) if weight.ndim > 1):
        return compute(inputs, *others)  # nothing is converted, so autograd keeps no copies
    return checkpoint(compute, inputs, *others, use_reentrant=False)


def _affine(layer: Any, inputs: Tensor, *, is_transposed: bool) -> Tensor:
    product: Any = _opaque_product if torch.compiler.is_compiling() else _EagerProduct.apply
    outputs = product(inputs.to(wide_product_dtype(inputs)), layer.weight, layer.scales, is_transposed)
    return outputs if layer.bias is None else outputs + layer.bias.to(outputs.dtype)


def _product(inputs: Tensor, stored: Tensor, scales: Tensor | None, is_transposed: bool) -> Tensor:
    """Return the inputs times a stored matrix, or times its transpose, in the inputs' type."""
    dtype = inputs.dtype
    if scales is not None:
        weight_OI = dequantise_nf4(stored, scales, dtype).view(len(stored), -1)
    elif stored.dtype == dtype or stored.numel() <= CONVERSION_PIECE_ELEMENTS:
        weight_OI = stored.to(dtype)
    else:  # converted as a whole, a large vocabulary's head would take gigabytes
        return _product_in_pieces(inputs, stored, is_transposed)
    return inputs @ (weight_OI.T if is_transposed else weight_OI)


def _product_in_pieces(inputs: Tensor, stored: Tensor, is_transposed: bool) -> Tensor:
    dtype = inputs.dtype
    rows = max(1, CONVERSION_PIECE_ELEMENTS // stored.shape[1])
    if is_transposed:
        return torch.cat([functional.linear(inputs, piece.to(dtype)) for piece in stored.split(rows)], -1)

    total = inputs.new_zeros(*inputs.shape[:-1], stored.shape[1], dtype=torch.float32)
    for part, piece in zip(inputs.split(rows, -1), stored.split(rows), strict=True):
        total += part @ piece.to(dtype)
    return total.to(dtype)


def _fake_product(inputs: Tensor, stored: Tensor, scales: Tensor | None, is_transposed: bool) -> Tensor:
    weights_per_element = 1 if scales is None else 2
    outputs = len(stored) if is_transposed else stored.shape[1] * weights_per_element
    return inputs.new_empty(*inputs.shape[:-1], outputs)


def _save_for_backward(ctx: Any, inputs: tuple[Any, ...], output: Tensor) -> None:
    _, stored, scales, ctx.is_transposed = inputs
    ctx.save_for_backward(stored, scales)


def _backward(product: Callable[..., Tensor], ctx: Any, grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
    return product(grad_outputs, *ctx.saved_tensors, not ctx.is_transposed), None, None, None


class _EagerProduct(torch.autograd.Function):
    """The uncompiled product. On fake tensors it runs each operation, so a memory tracker sees converted weights."""

    generate_vmap_rule = True
    forward: Any = staticmethod(_product)
    setup_context: Any = staticmethod(_save_for_backward)
    backward: Any = staticmethod(partial(_backward, _product))


# The compiler gets an opaque operator. Otherwise it would keep the converted weights for the backward pass.
_opaque_product = torch.library.custom_op("tapestry::frozen_product", _product, mutates_args=())
_opaque_product.register_fake(_fake_product)
_opaque_product.register_autograd(partial(_backward, _opaque_product), setup_context=_save_for_backward)
