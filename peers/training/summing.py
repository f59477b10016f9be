"""Linear layers whose backward product adds straight into the weight's gradient, as Megatron-LM's do.

For each micro-batch, autocast and autograd move 24 bytes a parameter to cast a float32 weight and to add up its
gradient. Here weights are cast only once a batch, and the product that computes a gradient accumulates into the
existing sum, without a rounded temporary. Only cuBLAS is known to have such a product. Embeddings add into their
gradient in the same way. `compiling.compile_by_layer` installs both.

Shapes: a matrix has O rows of I weights.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn


def summing_forward(layer: Any) -> Callable[[Tensor], Tensor]:
    """Return a linear layer's `forward` for the current batch, which begins without gradients.

    The layer's input must require a gradient, or its backward pass would not run.
    """
    if layer.weight.grad is None:
        layer.weight.grad = torch.zeros_like(layer.weight)
        # As an attribute of the gradient, the cast weight cannot outlive the batch.
        vars(layer.weight.grad)["weight"] = layer.weight.detach().bfloat16()
    sum_OI = layer.weight.grad
    weight_OI = vars(sum_OI)["weight"]
    bias_O = layer.bias

    def forward(inputs: Tensor) -> Tensor:  # a `partial` would be compiled again for every new tensor
        outputs: Any = _SummingLinear.apply(inputs.bfloat16(), weight_OI, sum_OI)
        return outputs if bias_O is None else outputs + bias_O.bfloat16()

    return forward


def bf16_embeddings(layer: Any, inputs: tuple[Tensor, ...], rows: Tensor) -> Tensor:
    """A forward hook that casts embeddings to bfloat16, so that the residual stream moves half the bytes."""
    sum_OI = layer.weight.grad
    token_ids = inputs[0].flatten()

    def add_to_gradient(row_gradients: Tensor) -> None:
        row_gradients = row_gradients.flatten(0, -2)
        if layer.padding_idx is not None:
            row_gradients = row_gradients * (token_ids != layer.padding_idx)[:, None]
        sum_OI.index_add_(0, token_ids, row_gradients)

    # Subclasses scale their rows, and a sum in bfloat16 would lose the terms of a frequent token.
    if type(layer) is nn.Embedding and sum_OI is not None and sum_OI.dtype == torch.float32:
        rows = rows.detach().requires_grad_()
        rows.register_hook(add_to_gradient)  # pyright: ignore[reportUnknownMemberType]
    return rows.bfloat16()


class _SummingLinear(torch.autograd.Function):
    """A linear product whose backward pass adds the weight's gradient to `sum_OI` instead of returning it."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, weight_OI: Tensor, sum_OI: Tensor) -> Tensor:
        ctx.save_for_backward(inputs, weight_OI, sum_OI)
        return nn.functional.linear(inputs, weight_OI)

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor, None, None]:
        return _backward(*ctx.saved_tensors, *grad_outputs), None, None


@torch.library.custom_op("tapestry::summing_backward", mutates_args=["sum_OI"])
def _backward(inputs: Tensor, weight_OI: Tensor, sum_OI: Tensor, grad_outputs: Tensor) -> Tensor:
    """Add the weight's gradient to `sum_OI`, and return the inputs' gradient. `grad_outputs` is the outputs' gradient.

    Both products form one operator, because Inductor would otherwise write the outputs' gradient once for each.
    """
    torch.addmm(sum_OI, grad_outputs.flatten(0, -2).T, inputs.flatten(0, -2), out_dtype=sum_OI.dtype, out=sum_OI)
    return grad_outputs @ weight_OI


@_backward.register_fake
def _(inputs: Tensor, *_: Tensor) -> Tensor:
    return inputs.new_empty(inputs.shape)
