"""Watches the operations that torch runs, and compares gradients."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from peers.training.compiled_loss import compile_by_layer

_PRODUCTS = ("mm", "addmm", "baddbmm", "_grouped_mm")


class OperationRecorder(TorchDispatchMode):
    """Notes the name and the results of every operation, also in the backward pass."""

    def __init__(self) -> None:
        super().__init__()
        self.made: list[tuple[str, torch.Size, torch.dtype]] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = func.overloadpacket.__name__
        self.made += [(name, each.shape, each.dtype) for each in tree_leaves(result) if isinstance(each, Tensor)]
        return result

    @property
    def product_dtypes(self) -> set[torch.dtype]:
        return {dtype for name, _, dtype in self.made if name in _PRODUCTS}

    @property
    def largest(self) -> int:
        """Elements of the largest result."""
        return max(shape.numel() for _, shape, _ in self.made)


def loss_and_gradients(
    loss: Callable[..., Tensor], model: nn.Module, tokens_BL: Tensor, dtype: Any = None, scale: float = 1.0
) -> dict[str, Tensor]:
    """The loss and all gradients, with autocast to `dtype` and a gradient scaler's factor."""
    model.zero_grad(set_to_none=True)
    with torch.autocast(tokens_BL.device.type, dtype, enabled=dtype is not None):
        value = loss(model, tokens_BL)
    (value * scale).backward()
    gradients = {name: each.grad / scale for name, each in model.named_parameters() if each.grad is not None}
    return {"loss": value.detach()} | gradients


def compile_loss(backend: Any, loss: Any, model: nn.Module, summing: Sequence[nn.Module] = ()) -> Any:
    """The trainer's compiled loss, in which a graph break is an error."""
    torch.compiler.reset()
    with patch("torch.compile", partial(torch.compile, backend=backend, fullgraph=True)):
        return compile_by_layer(loss, model, summing)


def max_relative_error(ours: dict[str, Any], wanted: dict[str, Any]) -> float:
    """The largest error of a tensor, as a share of its norm."""
    assert ours.keys() == wanted.keys()
    return float(
        torch.stack([(ours[name] - each).norm() / (each.norm() + 1e-12) for name, each in wanted.items()]).max()
    )
