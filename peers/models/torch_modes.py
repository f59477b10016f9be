"""Helpers for code that runs under torch's modes, such as autocast, fake tensors and activation checkpointing."""

from collections.abc import Callable, Generator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import Tensor, nn


def product_dtype(operand: Tensor) -> torch.dtype:
    """Return the type in which torch would now multiply this matrix: autocast's, or else its own."""
    kind = operand.device.type
    is_cast = kind != "meta" and torch.is_autocast_enabled(kind)
    return torch.get_autocast_dtype(kind) if is_cast else operand.dtype


def wide_product_dtype(operand: Tensor) -> torch.dtype:
    """Return autocast's type, or else float32, even for an operand that is stored in 16 bits."""
    return product_dtype(operand.new_empty(0, dtype=torch.float32))


def outside_of_modes[Result](compute: Callable[[], Result]) -> Result:
    """Run `compute` with real tensors and plain autograd. It gets a new thread, because modes belong to a thread."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(compute).result()


@contextmanager
def autograd_in_operator() -> Generator[None]:
    """Switch autograd on inside a custom operator, where torch shuts it out. There is no public way."""
    core = cast("Any", torch)._C
    with core._SetExcludeDispatchKeyGuard(core.DispatchKey.AutogradFunctionality, False), torch.enable_grad():
        yield


@contextmanager
def replaced_forwards(forwards: Mapping[nn.Module, Callable[..., Any]]) -> Generator[None]:
    """Replace the `forward` of some modules for the duration of the context. Their hooks still run."""
    originals = {module: vars(module).get("forward") for module in forwards}
    try:
        for module, forward in forwards.items():
            vars(module)["forward"] = forward
        yield
    finally:
        for module, forward in originals.items():
            del vars(module)["forward"]
            if forward is not None:
                vars(module)["forward"] = forward


def float32_output(_module: object, _inputs: object, output: object) -> object:
    """A forward hook that casts a module's output to float32, if that output is a tensor."""
    return output.float() if isinstance(output, Tensor) else output
