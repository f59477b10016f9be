"""Lets a model with bfloat16 matrices compute as one with float32 weights does.

Embeddings give float32, so the sums between layers stay float32. Autocast casts the matrices for its products. Without
autocast, a block such as attention gets float32 copies of its matrices for as long as it computes. Autograd keeps those
copies, so such passes should compute activations twice.
"""

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn

from peers.models.head import Bf16Head

_MARK = "widens_in_passes"


def widen_in_passes(model: Any) -> None:
    """Prepares a model once. Its weights are looked up in every pass, so they may be replaced or moved later."""
    if getattr(model, _MARK, False):
        return
    setattr(model, _MARK, True)
    head = getattr(model, "get_output_embeddings", lambda: None)()
    if type(head) is nn.Linear:
        head.__class__ = Bf16Head
    for module in model.modules():
        if isinstance(module, nn.Embedding):
            module.register_forward_hook(_float32_output)
    for block, owners in _blocks(model, set(getattr(model, "_no_split_modules", None) or ()), is_in_layer=False):
        if matrices := [(owner, name) for owner in owners for name in _matrices_of(owner)]:
            copies = _Copies(matrices)
            block.register_forward_pre_hook(copies.make)
            block.register_forward_hook(copies.drop, always_call=True)


def _blocks(module: nn.Module, layers: set[str], *, is_in_layer: bool) -> Iterator[tuple[nn.Module, list[nn.Module]]]:
    """Modules, each with the owners of the matrices that it uses. A block may use a child's without calling it."""
    if is_in_layer and not isinstance(module, nn.ModuleList | nn.ModuleDict):
        yield module, list(module.modules())
        return
    yield module, [module]
    for child in module.children():
        yield from _blocks(child, layers, is_in_layer=is_in_layer or type(module).__name__ in layers)


def _matrices_of(module: nn.Module) -> list[str]:
    if isinstance(module, nn.Embedding | Bf16Head):  # too large for a copy
        return []
    return [name for name, each in module.named_parameters(recurse=False) if each.dtype == torch.bfloat16]


class _Copies:
    """Hooks of one block. A module's own attribute hides its parameter of the same name."""

    def __init__(self, matrices: list[tuple[nn.Module, str]]) -> None:
        self._matrices = matrices
        self._are_made = False

    def make(self, *_: object) -> None:
        for owner, name in self._matrices:
            matrix: Tensor = getattr(owner, name)
            if torch.is_autocast_enabled(matrix.device.type):
                return
            self._are_made = True
            vars(owner)[name] = matrix.float()

    def drop(self, *_: object) -> None:
        if self._are_made:
            self._are_made = False
            for owner, name in self._matrices:
                vars(owner).pop(name, None)


def _float32_output(_module: nn.Module, _inputs: object, output: object) -> object:
    return output.float() if isinstance(output, Tensor) else output
