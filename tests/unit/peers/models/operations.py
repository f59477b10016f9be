"""Records the operations that torch runs and the tensors that autograd keeps, and compares losses and gradients."""

from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from peers.training.compiled_loss import compile_by_layer

_MATRIX_PRODUCTS = ("mm", "addmm", "baddbmm", "_grouped_mm")


class OperationResult(NamedTuple):
    """One tensor that an operation has returned."""

    operation: str
    shape: torch.Size
    dtype: torch.dtype


class OperationRecorder(TorchDispatchMode):
    """A context that notes the results of every operation inside it, also in the backward pass."""

    def __init__(self) -> None:
        super().__init__()
        self.results: list[OperationResult] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        output = func(*args, **(kwargs or {}))
        for leaf in tree_leaves(output):
            if isinstance(leaf, Tensor):
                self.results.append(OperationResult(func.overloadpacket.__name__, leaf.shape, leaf.dtype))
        return output

    @property
    def product_dtypes(self) -> set[torch.dtype]:
        """The dtypes in which matrices were multiplied."""
        return {result.dtype for result in self.results if result.operation in _MATRIX_PRODUCTS}

    @property
    def largest_result_elements(self) -> int:
        return max(result.shape.numel() for result in self.results)


@contextmanager
def record_saved_tensors() -> Generator[list[Tensor]]:
    """Yield a list that collects the tensors that autograd keeps for the backward pass."""
    saved: list[Tensor] = []

    def save(tensor: Tensor) -> Tensor:
        saved.append(tensor)
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(save, lambda tensor: tensor):
        yield saved


def loss_and_gradients(
    loss: Callable[..., Tensor], model: nn.Module, tokens_BL: Tensor, dtype: Any = None, scale: float = 1.0
) -> dict[str, Tensor]:
    """Make a forward and a backward pass, and return the loss under "loss" and each gradient under its name.

    Args:
        dtype: The dtype of autocast, if any.
        scale: A factor on the loss in the backward pass, as with a gradient scaler. It is divided out again.
    """
    model.zero_grad(set_to_none=True)
    with torch.autocast(tokens_BL.device.type, dtype, enabled=dtype is not None):
        value = loss(model, tokens_BL)
    (value * scale).backward()

    results = {"loss": value.detach()}
    for name, parameter in model.named_parameters():
        if parameter.grad is not None:
            results[name] = parameter.grad / scale
    return results


def compile_loss(backend: Any, loss: Any, model: nn.Module, summing: Sequence[nn.Module] = ()) -> Any:
    """Compile a loss layer by layer as the trainer does, but with this backend, and with graph breaks as errors.

    The linear layers in `summing` add their gradients in place.
    """
    torch.compiler.reset()
    with patch("torch.compile", partial(torch.compile, backend=backend, fullgraph=True)):
        return compile_by_layer(loss, model, summing)


def relative_error(actual: Tensor, expected: Tensor) -> float:
    """Return the norm of the difference, as a share of the expected tensor's norm."""
    return float((actual - expected).norm() / expected.norm())


def max_relative_error(actual: dict[str, Any], expected: dict[str, Any]) -> float:
    """Return the largest error among the tensors, each as a share of the expected tensor's norm."""
    assert actual.keys() == expected.keys()
    errors = [(actual[name] - tensor).norm() / (tensor.norm() + 1e-12) for name, tensor in expected.items()]
    return float(torch.stack(errors).max())
