"""Turns a model's matrices into bfloat16 weights with a correction byte (swarm.vector.corrected)."""

import torch
from torch import Tensor, nn

from peers.training.lean.widening import widen_in_passes
from swarm.vector import corrected

_ELEMENTS_AT_ONCE = 2**18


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
