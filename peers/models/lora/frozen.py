"""Loads the frozen weights of an adapter run, and puts them on a device in 16 bits or NF4.

    model = mapped(folder, adapter)    # the weights are still the files' pages
    place(model, "cuda", "nf4")        # piece by piece

`load_adapted` does both. A float16 checkpoint keeps its own 16 bits; all others get bf16. `frozen_layers.py` has the passes.
"""

from collections import defaultdict
from collections.abc import Generator
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from peers.machine.accelerator import FrozenFormat, Kind
from peers.machine.step_memory import MOVED_AT_ONCE, NF4_BLOCK
from peers.models.attention import attend_without_mask
from peers.models.lora.adapter import ROUTERS, add_adapter
from peers.models.lora.frozen_layers import FrozenConv1D, FrozenLinear, convert_by_layer, has_large_weights
from peers.models.lora.nf4 import quantise_nf4
from peers.models.mapped import forget_pages
from peers.models.model import cast_experts
from peers.models.weights import load_mapped
from swarm.charter.model import Adapter


def load_adapted(folder: Path, adapter: Adapter, form: FrozenFormat = "bf16", kind: Kind = "cpu") -> Any:
    """The model of verified frozen weights, with an adapter that awaits the Shared Base. Raises ModelError."""
    model = map_adapted(folder, adapter)
    place(model, kind, form)
    return model


def map_adapted(folder: Path, adapter: Adapter) -> Any:
    """The same model before `place`. Raises ModelError."""
    model = load_frozen(folder)
    add_adapter(model, adapter)
    return model


def load_frozen(folder: Path) -> Any:
    """A folder's model without an adapter. It computes from the files' pages. Raises ModelError."""
    model = load_mapped(folder)
    attend_without_mask(model)
    cast_experts(model)
    freeze(model)
    return model


def forget_after_use(model: Any) -> None:
    """Keeps only one layer's pages in this process, for a model that makes a few passes and is never placed."""

    def after_backward(weight: Tensor, _gradient: Tensor) -> None:
        forget_pages(weight)

    def forget(module: nn.Module, inputs: tuple[Any, ...], _output: object) -> None:
        for weight in module.parameters(recurse=False):
            forget_pages(weight)
            if inputs and inputs[0].requires_grad:  # its gradient comes after the module's backward pass
                inputs[0].register_hook(partial(after_backward, weight))

    for module in filter(has_large_weights, model.modules()):
        module.register_forward_hook(forget)


def freeze(model: Any) -> None:
    """Makes a model's weights frozen, and its layers convert them."""
    model.requires_grad_(requires_grad=False)
    convert_by_layer(model)
    for tensor, owners in _frozen_parameters(model):
        if not _is_large(tensor, owners):
            _replace(owners, tensor.float())
    for module in model.modules():
        for name, buffer in list(module.named_buffers(recurse=False)):
            setattr(module, name, buffer.float() if buffer.is_floating_point() else buffer)


def place(model: Any, kind: Kind, form: FrozenFormat) -> None:
    """Moves a frozen model to a device. It may be called again after memory ran out, also with NF4 after bf16."""
    if form == "nf4":
        for layer in _quantisable(model):
            _quantise(layer, kind)
    for tensor, owners in _frozen_parameters(model):
        if _is_large(tensor, owners) and tensor.is_floating_point():
            dtype = tensor.dtype if tensor.dtype == torch.float16 else torch.bfloat16
            if (tensor.device.type, tensor.dtype) != (kind, dtype):
                moved = torch.empty(tensor.shape, dtype=dtype, device=kind)
                for where, piece in _pieces(tensor):
                    moved.view(-1)[where] = piece.to(dtype)
                _replace(owners, moved)
    model.to(kind)


Owners = list[tuple[nn.Module, str]]
"""The modules that have a parameter, with its name in each. Tied parameters have several."""


def _frozen_parameters(model: nn.Module) -> Generator[tuple[Tensor, Owners]]:
    """Holds none of them, so that one that is replaced is freed."""
    owners: dict[int, Owners] = defaultdict(list)
    for module in model.modules():
        for name, each in module.named_parameters(recurse=False):
            if not each.requires_grad:
                owners[id(each)].append((module, name))
    for found in owners.values():
        yield getattr(*found[0]), found


def _is_large(tensor: Tensor, owners: Owners) -> bool:
    return tensor.ndim > 1 and all(has_large_weights(module) for module, _ in owners)


def _replace(owners: Owners, tensor: Tensor) -> None:
    parameter = nn.Parameter(tensor, requires_grad=False)
    for module, name in owners:
        setattr(module, name, parameter)


def _pieces(tensor: Tensor) -> Generator[tuple[slice, Tensor]]:
    flat_N = tensor.flatten()
    for first in range(0, len(flat_N), MOVED_AT_ONCE):
        where = slice(first, first + MOVED_AT_ONCE)
        yield where, flat_N[where]
        forget_pages(flat_N[where])


def _quantisable(model: Any) -> list[Any]:
    """The linear layers that are not yet in NF4. Head and routers stay in 16 bits, since small errors there matter."""
    spared = {model.get_output_embeddings()}
    spared |= {each for name, each in model.named_modules() if name.rpartition(".")[2] in ROUTERS}
    found = [
        owners[0][0]
        for tensor, owners in _frozen_parameters(model)
        if len(owners) == 1 and tensor.ndim == 2 and tensor.numel() % NF4_BLOCK == 0 and tensor.shape[1] % 2 == 0
    ]
    return [
        each
        for each in found
        if isinstance(each, FrozenLinear | FrozenConv1D) and each.scales is None and each not in spared
    ]


def _quantise(layer: Any, kind: Kind) -> None:
    count = layer.weight.numel()
    codes = torch.empty(count // 2, dtype=torch.uint8, device=kind)
    scales = torch.empty(count // NF4_BLOCK, dtype=torch.float32, device=kind)
    for where, piece in _pieces(layer.weight):
        first, last = where.start, where.stop
        codes[first // 2 : last // 2], scales[first // NF4_BLOCK : last // NF4_BLOCK] = quantise_nf4(piece.to(kind))
    _replace([(layer, "weight")], codes.view(len(layer.weight), -1))
    layer.scales = scales
