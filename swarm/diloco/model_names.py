"""Finds a model's tensors by name, whatever wrappers are around it.

DistributedDataParallel, `torch.compile`, activation checkpointing and peft all add parts to the names of parameters.
"""

import re
from typing import NamedTuple, cast

import torch
from torch import Tensor, nn

COMPILED = "_orig_mod"
"""The attribute in which `torch.compile` keeps the module that it was given."""
ADAPTER_NAME = re.compile(r"(?<=\.lora_[AB]\.)[^.]+\.(?=weight$)")
"""Matches the `default.` in a name such as `q_proj.lora_A.default.weight`."""
_WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module|base_layer)(\.|$)")
_PEFT_PREFIX = "base_model.model."


class Slot(NamedTuple):
    """The attribute of a module that holds a tensor. It stays valid when the module replaces that tensor."""

    module: nn.Module
    attribute: str

    @property
    def tensor(self) -> Tensor:
        return getattr(self.module, self.attribute)

    @property
    def is_buffer(self) -> bool:
        return not isinstance(self.tensor, nn.Parameter)

    @property
    def is_persistent(self) -> bool:
        """Whether the tensor is part of the module's `state_dict`."""
        return self.attribute not in self.module._non_persistent_buffers_set  # pyright: ignore[reportPrivateUsage]

    def checksum(self) -> float | None:
        """Return a checksum if this is a dense floating-point buffer of the `state_dict`, and None otherwise."""
        tensor = getattr(self.module, self.attribute, None)
        if type(tensor) is not Tensor or not self.is_persistent:
            return None
        if not tensor.is_floating_point() or tensor.is_meta or tensor.layout != torch.strided:
            return None
        return float(tensor.detach().float().nan_to_num(0.0, 0.0, 0.0).square().sum())


def unwrap_model(model: nn.Module) -> nn.Module:
    """Return the model inside any wrappers that compile it or make it data-parallel."""
    while True:
        if isinstance(model, nn.parallel.DistributedDataParallel | nn.DataParallel):
            model = cast("nn.Module", model.module)
        elif isinstance(getattr(model, COMPILED, None), nn.Module):
            model = getattr(model, COMPILED)
        else:
            return model


def saved_name(name: str) -> str:
    """Return a tensor's name without the parts that a saved file may lack: wrappers, and the name of peft's adapter."""
    return ADAPTER_NAME.sub("", plain_name(name))


def plain_name(name: str) -> str:
    """Return the name of a layer or parameter without the wrappers of peft, compilation and checkpointing."""
    return _WRAPPERS.sub("", name).removeprefix(_PEFT_PREFIX).rstrip(".")


def find_slots(model: nn.Module) -> dict[str, Slot]:
    """Return the slots of all parameters and buffers by name. A tied tensor appears under each of its names."""
    slots: dict[str, Slot] = {}
    for path, module in unwrap_model(model).named_modules(remove_duplicate=False):
        parameters = module.named_parameters(path, recurse=False, remove_duplicate=False)
        buffers = module.named_buffers(path, recurse=False, remove_duplicate=False)
        for name, _ in (*parameters, *buffers):
            slots[name] = Slot(module, name.rpartition(".")[2])
    return slots
