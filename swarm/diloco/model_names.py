"""Finds a model's tensors by name, whatever wrappers are around it.

DistributedDataParallel, `torch.compile`, activation checkpointing and peft all add parts to the names of parameters. So
do Opacus, Lightning Fabric and any module that only holds another, either in the loop's model or in the founder's.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple, cast

import torch
from torch import Tensor, nn

COMPILED = "_orig_mod"
"""The attribute in which `torch.compile` keeps the module that it was given."""
ADAPTER_NAME = re.compile(r"(?<=\.lora_[AB]\.)[^.]+\.(?=weight$)")
"""Matches the `default.` in a name such as `q_proj.lora_A.default.weight`."""
_WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module|base_layer)(\.|$)")
_PEFT_PREFIX = "base_model.model."
_HOLDERS = re.compile(r"\b(module|_module|_forward_module|_original_module|_fsdp_wrapped_module)\.")
"""The attributes in which further wrappers hold a module. They are dropped only to find a match, as a model's own part
may be called `module`, and stored files may have these names."""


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


def bare_name(name: str) -> str:
    """Return a name without any part that a known wrapper may have added."""
    return plain_name(_HOLDERS.sub("", plain_name(name)))


def renamings(named: Mapping[str, Tensor]) -> Iterator[dict[str, Tensor]]:
    """Yield some tensors under their names, and then under each set of names that they may have without wrappers."""
    yield dict(named)
    bare = {bare_name(name): tensor for name, tensor in named.items()}
    if len(bare) < len(named):  # These were the model's own parts.
        return
    for prefix in _common_prefixes(bare):
        renamed = {name.removeprefix(prefix): tensor for name, tensor in bare.items()}
        if renamed.keys() != named.keys():
            yield renamed


def _common_prefixes(names: Iterable[str]) -> list[str]:
    """Return "", "a." and "a.b." for names that all begin with "a.b."."""
    prefixes = [""]
    for parts in zip(*(name.split(".")[:-1] for name in names), strict=False):
        if len(set(parts)) > 1:
            break
        prefixes.append(f"{prefixes[-1]}{parts[0]}.")
    return prefixes


def nested_models(model: nn.Module) -> Iterator[nn.Module]:
    """Yield a model, and then each module inside it that has all its parameters, from the outside in."""
    yield model
    children = [child for child in model.children() if any(True for _ in child.parameters())]
    has_own_parameters = any(True for _ in model.parameters(recurse=False))
    if len(children) == 1 and not has_own_parameters:
        yield from nested_models(children[0])


def match_slots(model: nn.Module, names: Collection[str]) -> dict[str, Slot]:
    """Return the model's slots for the tensors of a founder's file, under the file's names, as far as it has them.

    Wrappers may have added a prefix on either side. The first reading that finds the most tensors wins.
    """
    slots = find_slots(model)
    saved = slots | {saved_name(name): slot for name, slot in slots.items()}
    literal = {name: saved.get(name) or saved.get(saved_name(name)) for name in names}
    readings = [literal]
    if not all(literal.values()):
        readings += _readings_without_wrappers(saved, names)
    matches = [{name: slot for name, slot in reading.items() if slot is not None} for reading in readings]
    return max(matches, key=len)


def _readings_without_wrappers(slots: Mapping[str, Slot], names: Collection[str]) -> Iterator[dict[str, Slot | None]]:
    """Yield the slot for each name of a file, once for each prefix that either the model or the file may have."""
    bare_slots = {bare_name(name): slot for name, slot in slots.items()}
    bare_names = {name: bare_name(saved_name(name)) for name in names}
    # A wrapper may have buffers of its own, such as a loss's class weights.
    for prefix in _common_prefixes(name for name, slot in bare_slots.items() if not slot.is_buffer):
        yield {name: bare_slots.get(prefix + bare) for name, bare in bare_names.items()}
    # The same holds for the file, in which they have no dot, like the counter of an `AveragedModel`.
    for prefix in _common_prefixes(bare for bare in bare_names.values() if "." in bare)[1:]:
        yield {name: bare_slots.get(bare.removeprefix(prefix)) for name, bare in bare_names.items()}


def find_slots(model: nn.Module) -> dict[str, Slot]:
    """Return the slots of all parameters and buffers by name. A tied tensor appears under each of its names."""
    slots: dict[str, Slot] = {}
    for path, module in unwrap_model(model).named_modules(remove_duplicate=False):
        parameters = module.named_parameters(path, recurse=False, remove_duplicate=False)
        buffers = module.named_buffers(path, recurse=False, remove_duplicate=False)
        for name, _ in (*parameters, *buffers):
            slots[name] = Slot(module, name.rpartition(".")[2])
    return slots
