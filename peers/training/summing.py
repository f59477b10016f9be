"""Linear layers whose backward product adds straight into the weight's gradient, as Megatron-LM's do.

For each micro-batch, autocast and autograd move 24 bytes to cast a float32 weight and to add up its gradient. Here
weights are cast once a batch, and only sums are rounded. Only cuBLAS is known to have such a product. Embeddings
add into their gradient in the same way.

Shapes: a matrix has O rows of I weights.
"""

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn


def summing_forward(layer: Any) -> Callable[[Tensor], Tensor]:
    """A `forward` for the present batch, which begins without gradients. Its input must need a gradient."""
    if layer.weight.grad is None:
        layer.weight.grad = torch.zeros_like(layer.weight)
        vars(layer.weight.grad)["weight"] = layer.weight.detach().bfloat16()  # kept there, it cannot outlive the batch
    weight_OI, bias_O, sum_OI = vars(layer.weight.grad)["weight"], layer.bias, layer.weight.grad

    def forward(inputs: Tensor) -> Tensor:  # a `partial` would be compiled again for every new tensor
        outputs: Any = _Product.apply(inputs.bfloat16(), weight_OI, sum_OI)
        return outputs if bias_O is None else outputs + bias_O.bfloat16()

    return forward


def bf16_embeddings(layer: Any, inputs: tuple[Tensor, ...], rows: Tensor) -> Tensor:
    """A forward hook. The residual stream takes the type of the embeddings, and so moves half the bytes."""
    sum_OI, ids = layer.weight.grad, inputs[0].flatten()

    def add(of_rows: Tensor) -> None:
        of_rows = of_rows.flatten(0, -2)
        sum_OI.index_add_(
            0, ids, of_rows if layer.padding_idx is None else of_rows * (ids != layer.padding_idx)[:, None]
        )

    # Subclasses scale their rows, and a sum in bfloat16 would lose the terms of a frequent token.
    if type(layer) is nn.Embedding and sum_OI is not None and sum_OI.dtype == torch.float32:
        rows = rows.detach().requires_grad_()
        rows.register_hook(add)  # pyright: ignore[reportUnknownMemberType]
    return rows.bfloat16()


class _Product(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, inputs: Tensor, weight_OI: Tensor, sum_OI: Tensor) -> Tensor:
        ctx.save_for_backward(inputs, weight_OI, sum_OI)
        return nn.functional.linear(inputs, weight_OI)

    @staticmethod
    def backward(ctx: Any, *of_outputs: Tensor) -> tuple[Tensor, None, None]:
        return _backward(*ctx.saved_tensors, *of_outputs), None, None


@torch.library.custom_op("tapestry::summing_backward", mutates_args=["sum_OI"])
def _backward(inputs: Tensor, weight_OI: Tensor, sum_OI: Tensor, of_outputs: Tensor) -> Tensor:
    """One operator for both products, or Inductor would write the outputs' gradient once for each."""
    torch.addmm(sum_OI, of_outputs.flatten(0, -2).T, inputs.flatten(0, -2), out_dtype=sum_OI.dtype, out=sum_OI)
    return of_outputs @ weight_OI


@_backward.register_fake
def _(inputs: Tensor, *_: Tensor) -> Tensor:
    return inputs.new_empty(inputs.shape)
