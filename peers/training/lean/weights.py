"""Turns a model's matrices into bfloat16 weights with a correction byte (swarm.vector.corrected)."""

from collections.abc import Iterator
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn

from peers.models.head import Bf16Head
from peers.models.torch_modes import float32_output
from swarm.vector import corrected

_MARK = "widens_in_passes"
_ELEMENTS_AT_ONCE = 2**18


def widen_in_passes(model: Any) -> None:
    """Prepares a model once. Its weights are looked up in every pass, so they may be replaced or moved later.

    Embeddings give float32, so the sums between layers stay float32. Autocast casts the matrices for its products.
    Without autocast, a block such as attention gets float32 copies of its matrices for as long as it computes. Autograd
    keeps those copies, so such passes should compute activations twice.
    """
    if getattr(model, _MARK, False):
        return
    setattr(model, _MARK, True)
    head = getattr(model, "get_output_embeddings", lambda: None)()
    if type(head) is nn.Linear:
        head.__class__ = Bf16Head
    for module in model.modules():
        if isinstance(module, nn.Embedding):
            module.register_forward_hook(float32_output)
    for block, owners in _blocks(model, set(getattr(model, "_no_split_modules", None) or ()), is_in_layer=False):
        if matrices := [(owner, name) for owner in owners for name in _matrices_of(owner)]:
            # With hooks instead, `torch.compile` would compile every layer anew.
            vars(block).update(lean_matrices=matrices, forward=MethodType(_widened, block))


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


def _widened(block: Any, *arguments: Any, **named: Any) -> Any:
    """A block's `forward`. A module's own attribute hides its parameter of the same name."""
    if torch.is_autocast_enabled(getattr(*block.lean_matrices[0]).device.type):
        return type(block).forward(block, *arguments, **named)
    try:
        for owner, name in block.lean_matrices:
            vars(owner)[name] = getattr(owner, name).float()
        return type(block).forward(block, *arguments, **named)
    finally:
        for owner, name in block.lean_matrices:
            vars(owner).pop(name, None)


def is_corrected(parameter: Tensor) -> bool:
    return corrected.correction_of(parameter) is not None


def is_lean(model: nn.Module) -> bool:
    return any(map(is_corrected, model.parameters()))


def make_lean(model: nn.Module, device_kind: str) -> None:
    """Converts a model in place, one tensor at a time, and moves it. It may be called again after memory ran out.

    Args:
        model: with float32 weights, lean already, or `weightless`. The weights of a weightless model become zeros, in
            new parameters. All other parameters stay the same objects. Gradients are dropped.
    """
    model.zero_grad(set_to_none=True)
    owners: dict[Tensor, list[tuple[nn.Module, str]]] = {}
    for module in model.modules():
        for name, buffer in list(module.named_buffers(recurse=False)):
            setattr(module, name, buffer.to(device_kind))
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            owners.setdefault(parameter, []).append((module, name))
    for parameter, places in owners.items():
        if not parameter.is_meta:
            _convert(parameter, device_kind)
            continue
        made = _zeros(parameter, device_kind)
        for module, name in places:  # tied weights stay tied
            setattr(module, name, made)
    widen_in_passes(model)


def is_matrix(parameter: Tensor) -> bool:
    """Whether a lean model has it in bfloat16."""
    return parameter.ndim >= 2 and parameter.numel() > 0 and parameter.is_floating_point()


def _zeros(like: Tensor, kind: str) -> nn.Parameter:
    dtype = torch.bfloat16 if is_matrix(like) else like.dtype
    made = nn.Parameter(torch.zeros(like.shape, dtype=dtype, device=kind), like.requires_grad)
    if is_matrix(like):
        corrected.attach(made, torch.zeros(like.shape, dtype=torch.int8, device=kind))
    return made


def _convert(parameter: Tensor, kind: str) -> None:
    correction = corrected.correction_of(parameter)
    if correction is not None or not is_matrix(parameter):
        if parameter.device.type != kind:
            moved = None if correction is None else correction.to(kind)  # first: both move, or neither
            parameter.data = parameter.data.to(kind)
            corrected.attach(parameter, moved)
        return
    made, old_N = _zeros(parameter, kind), parameter.detach().reshape(-1)
    for first in range(0, len(old_N), _ELEMENTS_AT_ONCE):
        part = slice(first, first + _ELEMENTS_AT_ONCE)
        corrected.assign(made, old_N[part].to(kind).float(), part)  # a device that it leaves may be full
    parameter.data = made.data
    corrected.attach(parameter, corrected.correction_of(made))
