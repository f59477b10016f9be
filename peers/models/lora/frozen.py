"""Loads the frozen weights of an adapter run, and puts them on a device in 16 bits or NF4.

An *adapter run* trains only LoRA matrices, on top of a model that stays frozen. NF4 is bitsandbytes' 4-bit format. The
weights are first memory-mapped, so that they are read from their files only as they are used:

    model = map_adapted(folder, adapter)    # the weights are still the files' pages
    place(model, "cuda", "nf4")             # piece by piece

`load_adapted` does both. A float16 checkpoint keeps its own 16 bits, and all others get bf16. The layers that compute
with such weights are in `frozen_layers.py`.
"""

from collections import defaultdict
from collections.abc import Generator
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from peers.machine.accelerator import FrozenFormat, Kind
from peers.machine.adapter_memory import NF4_BLOCK
from peers.models.attention import attend_without_mask
from peers.models.experts import cast_experts
from peers.models.lora.adapter import ROUTERS, add_adapter
from peers.models.lora.frozen_layers import FrozenConv1D, FrozenLinear, has_large_weights, install_converting_layers
from peers.models.lora.nf4 import quantise_nf4
from peers.models.mapped import forget_pages
from peers.models.weights import load_mapped
from swarm.charter.model import Adapter

MOVE_PIECE_ELEMENTS = 2**21
"""The number of weights that are moved from the files to a device in one piece."""


def load_adapted(folder: Path, adapter: Adapter, form: FrozenFormat = "bf16", kind: Kind = "cpu") -> Any:
    """Load verified frozen weights onto a device, with an adapter that awaits the Shared Base. Raises ModelError."""
    model = map_adapted(folder, adapter)
    place(model, kind, form)
    return model


def map_adapted(folder: Path, adapter: Adapter) -> Any:
    """Map frozen weights into memory and add an adapter, without placing the model. Raises ModelError."""
    model = load_frozen(folder)
    add_adapter(model, adapter)
    return model


def load_frozen(folder: Path) -> Any:
    """Return a folder's model, frozen and without an adapter. It computes from the files' pages. Raises ModelError."""
    model = load_mapped(folder)
    attend_without_mask(model)
    cast_experts(model)
    freeze(model)
    return model


def forget_after_use(model: Any) -> None:
    """Keep only one layer's pages in this process, for a model that makes a few passes and is never placed."""

    def after_backward(weight: Tensor, _gradient: Tensor) -> None:
        forget_pages(weight)

    def after_forward(module: nn.Module, inputs: tuple[Any, ...], _output: object) -> None:
        for weight in module.parameters(recurse=False):
            forget_pages(weight)
            if inputs and inputs[0].requires_grad:  # the input's gradient comes after the module's backward pass
                inputs[0].register_hook(partial(after_backward, weight))

    for module in filter(has_large_weights, model.modules()):
        module.register_forward_hook(after_forward)


def freeze(model: Any) -> None:
    """Freeze a model's weights. Its layers then convert large ones for each product, and all others become float32."""
    model.requires_grad_(requires_grad=False)
    install_converting_layers(model)
    for tensor, owners in _frozen_parameters(model):
        if not _is_large(tensor, owners):
            _replace(owners, tensor.float())
    for module in model.modules():
        for name, buffer in list(module.named_buffers(recurse=False)):
            setattr(module, name, buffer.float() if buffer.is_floating_point() else buffer)


def place(model: Any, kind: Kind, form: FrozenFormat) -> None:
    """Move a frozen model to a device. If memory runs out, it may be called again, also with NF4 after bf16."""
    if form == "nf4":
        for layer in _layers_to_quantise(model):
            _quantise(layer, kind)

    for tensor, owners in _frozen_parameters(model):
        if not (_is_large(tensor, owners) and tensor.is_floating_point()):
            continue
        dtype = torch.float16 if tensor.dtype == torch.float16 else torch.bfloat16
        if (tensor.device.type, tensor.dtype) != (kind, dtype):
            moved = torch.empty(tensor.shape, dtype=dtype, device=kind)
            for part, piece in _pieces(tensor):
                moved.view(-1)[part] = piece.to(dtype)
            _replace(owners, moved)
    model.to(kind)


Owners = list[tuple[nn.Module, str]]
"""The modules that have a parameter, with its name in each. Tied parameters have several."""


def _frozen_parameters(model: nn.Module) -> Generator[tuple[Tensor, Owners]]:
    """Yield each frozen parameter with its owners. None of them is held here, so one that is replaced is freed."""
    owners_by_id: dict[int, Owners] = defaultdict(list)
    for module in model.modules():
        for name, parameter in module.named_parameters(recurse=False):
            if not parameter.requires_grad:
                owners_by_id[id(parameter)].append((module, name))

    for owners in owners_by_id.values():
        module, name = owners[0]
        yield getattr(module, name), owners


def _is_large(tensor: Tensor, owners: Owners) -> bool:
    return tensor.ndim > 1 and all(has_large_weights(module) for module, _ in owners)


def _replace(owners: Owners, tensor: Tensor) -> None:
    parameter = nn.Parameter(tensor, requires_grad=False)
    for module, name in owners:
        setattr(module, name, parameter)


def _pieces(tensor: Tensor) -> Generator[tuple[slice, Tensor]]:
    """Yield the pieces of a flattened tensor, and drop each one's mapped pages after its use."""
    flat_N = tensor.flatten()
    for first in range(0, len(flat_N), MOVE_PIECE_ELEMENTS):
        part = slice(first, first + MOVE_PIECE_ELEMENTS)
        yield part, flat_N[part]
        forget_pages(flat_N[part])


def _layers_to_quantise(model: Any) -> list[Any]:
    """Return the linear layers that can be NF4 and are not yet. Head and routers are spared: small errors matter."""
    spared = {model.get_output_embeddings()}
    spared |= {module for name, module in model.named_modules() if name.rpartition(".")[2] in ROUTERS}

    layers: list[Any] = []
    for tensor, owners in _frozen_parameters(model):
        is_tied = len(owners) > 1
        has_nf4_shape = tensor.ndim == 2 and tensor.numel() % NF4_BLOCK == 0 and tensor.shape[1] % 2 == 0
        if is_tied or not has_nf4_shape:
            continue
        layer, _ = owners[0]
        if isinstance(layer, FrozenLinear | FrozenConv1D) and layer.scales is None and layer not in spared:
            layers.append(layer)
    return layers


def _quantise(layer: Any, kind: Kind) -> None:
    """Replace a layer's weight by NF4 codes on the device, two to a byte, and give the layer their scales."""
    count = layer.weight.numel()
    codes = torch.empty(count // 2, dtype=torch.uint8, device=kind)
    scales = torch.empty(count // NF4_BLOCK, dtype=torch.float32, device=kind)
    for part, piece in _pieces(layer.weight):
        code_part = slice(part.start // 2, part.stop // 2)
        scale_part = slice(part.start // NF4_BLOCK, part.stop // NF4_BLOCK)
        codes[code_part], scales[scale_part] = quantise_nf4(piece.to(kind))
    _replace([(layer, "weight")], codes.view(len(layer.weight), -1))
    layer.scales = scales
