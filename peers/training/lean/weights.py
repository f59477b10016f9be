"""Converts a model to the lean memory mode, and lets it compute in that form.

A lean model's matrices are *corrected*: bfloat16 values with one more byte of precision in a second tensor
(`swarm.vector.corrected`). Its vectors stay float32. To *widen* a matrix is to make a temporary float32 copy of it.
"""

from collections.abc import Iterator
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn

from peers.models.head import Bf16Head
from peers.models.torch_modes import float32_output
from swarm.vector import corrected

_PREPARED_ATTRIBUTE = "widens_in_passes"
_ELEMENTS_AT_ONCE = 2**18


def widen_in_passes(model: Any) -> None:
    """Prepare a model with bfloat16 matrices to compute as a float32 one would. A second call does nothing.

    Embeddings give float32, so the sums between layers stay float32. Autocast casts the matrices for its products.
    Without autocast, a block such as attention gets float32 copies of its matrices for as long as it computes. Autograd
    keeps those copies, so such passes should use activation checkpointing.

    The weights are looked up in every pass, so they may be replaced or moved later.
    """
    if getattr(model, _PREPARED_ATTRIBUTE, False):
        return
    setattr(model, _PREPARED_ATTRIBUTE, True)

    head = getattr(model, "get_output_embeddings", lambda: None)()
    if type(head) is nn.Linear:
        head.__class__ = Bf16Head
    for module in model.modules():
        if isinstance(module, nn.Embedding):
            module.register_forward_hook(float32_output)

    layer_classes: set[str] = set(getattr(model, "_no_split_modules", None) or ())
    for block, owners in _find_blocks(model, layer_classes, is_in_layer=False):
        matrices = [(owner, name) for owner in owners for name in _matrix_names(owner)]
        if matrices:
            # With hooks instead, `torch.compile` would compile every layer anew.
            vars(block).update(lean_matrices=matrices, forward=MethodType(_widened_forward, block))


def _find_blocks(
    module: nn.Module, layer_classes: set[str], *, is_in_layer: bool
) -> Iterator[tuple[nn.Module, list[nn.Module]]]:
    """Yield each module whose `forward` is to widen matrices, with the modules that own those matrices.

    A layer's child, such as attention, widens those of all its descendants, since it may use them without a call.
    """
    if is_in_layer and not isinstance(module, nn.ModuleList | nn.ModuleDict):
        yield module, list(module.modules())
        return

    yield module, [module]
    children_are_in_layer = is_in_layer or type(module).__name__ in layer_classes
    for child in module.children():
        yield from _find_blocks(child, layer_classes, is_in_layer=children_are_in_layer)


def _matrix_names(module: nn.Module) -> list[str]:
    if isinstance(module, nn.Embedding | Bf16Head):  # too large for a copy
        return []
    return [name for name, weight in module.named_parameters(recurse=False) if weight.dtype == torch.bfloat16]


def _widened_forward(block: Any, *arguments: Any, **named: Any) -> Any:
    """Run a block's own `forward`, with float32 copies of its matrices unless autocast is on."""
    first_owner, first_name = block.lean_matrices[0]
    if torch.is_autocast_enabled(getattr(first_owner, first_name).device.type):
        return type(block).forward(block, *arguments, **named)

    try:
        for owner, name in block.lean_matrices:
            # A module's own attribute hides its parameter of the same name.
            vars(owner)[name] = getattr(owner, name).float()
        return type(block).forward(block, *arguments, **named)
    finally:
        for owner, name in block.lean_matrices:
            vars(owner).pop(name, None)


def is_corrected(parameter: Tensor) -> bool:
    """Return whether a parameter is bfloat16 with a correction byte."""
    return corrected.correction_of(parameter) is not None


def is_lean(model: nn.Module) -> bool:
    """Return whether `make_lean` has converted any of a model's parameters."""
    return any(map(is_corrected, model.parameters()))


def make_lean(model: nn.Module, device_kind: str) -> None:
    """Convert a model in place, one tensor at a time, and move it. If memory runs out, it may be called again.

    Args:
        model: A float32 or lean model, or one built under `weightless`, whose parameters are on the meta device. Meta
            parameters are replaced by new ones of zeros, and all others stay the same objects. Gradients are dropped.
    """
    model.zero_grad(set_to_none=True)
    owners: dict[Tensor, list[tuple[nn.Module, str]]] = {}
    for module in model.modules():
        for name, buffer in list(module.named_buffers(recurse=False)):
            setattr(module, name, buffer.to(device_kind))
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            owners.setdefault(parameter, []).append((module, name))

    for parameter, uses in owners.items():
        if parameter.is_meta:
            zeros = _lean_zeros(parameter, device_kind)
            for module, name in uses:  # tied weights stay tied
                setattr(module, name, zeros)
        elif is_matrix(parameter) and not is_corrected(parameter):
            _convert(parameter, device_kind)
        else:
            _move(parameter, device_kind)
    widen_in_passes(model)


def is_matrix(parameter: Tensor) -> bool:
    """Return whether a lean model stores this parameter in bfloat16."""
    return parameter.ndim >= 2 and parameter.numel() > 0 and parameter.is_floating_point()


def _lean_zeros(like: Tensor, kind: str) -> nn.Parameter:
    """Return a parameter of zeros in the form that a lean model gives to `like`."""
    dtype = torch.bfloat16 if is_matrix(like) else like.dtype
    zeros = nn.Parameter(torch.zeros(like.shape, dtype=dtype, device=kind), like.requires_grad)
    if is_matrix(like):
        corrected.attach(zeros, torch.zeros(like.shape, dtype=torch.int8, device=kind))
    return zeros


def _move(parameter: Tensor, kind: str) -> None:
    """Move a parameter that already has its lean form, together with its correction if it has one."""
    if parameter.device.type == kind:
        return

    # Nothing is assigned before both copies exist, so if memory runs out, neither has moved.
    correction = corrected.correction_of(parameter)
    moved_correction = None if correction is None else correction.to(kind)
    parameter.data = parameter.data.to(kind)
    corrected.attach(parameter, moved_correction)


def _convert(parameter: Tensor, kind: str) -> None:
    """Replace a float32 matrix's data by bfloat16 values with a correction, on a device of this kind."""
    lean = _lean_zeros(parameter, kind)
    old_N = parameter.detach().reshape(-1)
    for first in range(0, len(old_N), _ELEMENTS_AT_ONCE):
        part = slice(first, first + _ELEMENTS_AT_ONCE)
        # The piece is moved before any arithmetic, because the device that it leaves may be full.
        corrected.assign(lean, old_N[part].to(kind).float(), part)
    parameter.data = lean.data
    corrected.attach(parameter, corrected.correction_of(lean))
