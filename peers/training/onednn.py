"""Computes a CPU's float32 linear layers with oneDNN, where a trial shows that to be faster than torch's own products.

Torch ships both MKL and oneDNN, and gives float32 products to MKL. That uses AVX-512 only on Intel's processors, so on
AMD's it may reach half of oneDNN's speed. The results of the two differ only in the order of their additions.

Torch's global switch for oneDNN is no alternative, because it permits bfloat16, and slows attention's small products.

Shapes: a layer has I inputs and O outputs for each of T tokens.
"""

from collections.abc import Callable
from functools import cache, partial
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional
from transformers.pytorch_utils import Conv1D

from peers.models.loss import Loss
from peers.models.torch_modes import replaced_forwards
from swarm.clock import process_s

_MIN_WEIGHTS = 128 * 128
"""A smaller layer gains less than the call of oneDNN costs."""
_MAX_WEIGHTS = 2**24
"""oneDNN copies the weights for each product, and the trainer's memory plan has no room for a larger copy."""
_MIN_SPEED_UP = 1.3
"""oneDNN must win by this factor, because the backward pass costs it a transposed copy."""
_TRIAL_SIDE = 384
_TRIAL_TIMINGS = 5


def with_faster_linears(model: Any, loss: Loss) -> Loss:
    """Return a loss of a float32 model on a CPU whose linear layers use oneDNN, or `loss` itself if that gains nothing.

    Outside the loss's calls, the model stays plain.
    """
    forwards = {layer: partial(_forward, layer) for layer in model.modules() if _is_suitable(layer)}
    if not forwards or not is_onednn_faster():
        return loss

    def faster_loss(model: Any, tokens_BL: Tensor) -> Any:
        # Activation checkpointing repeats the layers after this call, and requires the same operations both times.
        is_repeated = getattr(model, "is_activation_checkpointing", False)
        with replaced_forwards({} if is_repeated else forwards):
            return loss(model, tokens_BL)

    return faster_loss


def _is_suitable(layer: Any) -> bool:
    # Subclasses compute something else, and sharded or fake weights have classes of their own.
    is_plain = type(layer) in (nn.Linear, Conv1D) and type(layer.weight) is nn.Parameter
    return is_plain and _MIN_WEIGHTS <= layer.weight.numel() <= _MAX_WEIGHTS


@cache
def is_onednn_faster() -> bool:
    """Return whether torch has oneDNN's product, and it is clearly faster here. The trial takes some milliseconds."""
    matrix = torch.ones(_TRIAL_SIDE, _TRIAL_SIDE)

    def time_s(linear: Callable[[Tensor, Tensor], Tensor]) -> float:
        began_s = process_s()
        linear(matrix, matrix)
        return process_s() - began_s

    try:
        timings = [(time_s(_linear), time_s(functional.linear)) for _ in range(_TRIAL_TIMINGS)]
    except AttributeError, RuntimeError:
        return False
    # The shortest times count, since the first call generates code, and other programs may interrupt any.
    onednn_s, default_s = map(min, zip(*timings, strict=True))
    return _MIN_SPEED_UP * onednn_s < default_s


def _linear(inputs_TI: Tensor, weight_OI: Tensor, bias_O: Tensor | None = None) -> Tensor:
    """Return what `functional.linear` does, without autograd. This is the operator that `torch.compile` calls."""
    return cast("Any", torch.ops.mkldnn)._linear_pointwise(inputs_TI, weight_OI, bias_O, "none", [], "")


def _forward(layer: Any, inputs: Tensor) -> Tensor:
    if not inputs.numel():  # such as an expert that no token has chosen
        return type(layer).forward(layer, inputs)
    weight_OI = layer.weight.T if isinstance(layer, Conv1D) else layer.weight  # GPT-2 has a row for each input
    outputs: Any = _Linear.apply(inputs, weight_OI, layer.bias)
    return outputs


class _Linear(torch.autograd.Function):
    """A linear layer whose three products use oneDNN. Its inputs may have any leading dimensions."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, weight_OI: Tensor, bias_O: Tensor | None) -> Tensor:
        ctx.save_for_backward(inputs, weight_OI)
        # Autograd would forbid a model to change the outputs in place if they were a view, as the operator's are.
        return _linear(inputs, weight_OI, bias_O).detach()

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        inputs, weight_OI = ctx.saved_tensors
        needs_inputs, needs_weight, needs_bias = ctx.needs_input_grad
        inputs_TI = inputs.reshape(-1, inputs.shape[-1]).contiguous()
        grad_TO = grad_outputs[0].reshape(-1, len(weight_OI)).contiguous()

        grad_inputs = _linear(grad_TO, weight_OI.T).view(inputs.shape) if needs_inputs else None
        grad_bias_O = grad_TO.sum(0) if needs_bias else None
        if not needs_weight:
            return grad_inputs, None, grad_bias_O
        # Autograd would copy a gradient whose layout differs from its weight's.
        if weight_OI.is_contiguous():
            return grad_inputs, _linear(grad_TO.T, inputs_TI.T), grad_bias_O
        return grad_inputs, _linear(inputs_TI.T, grad_TO.T).T, grad_bias_O
