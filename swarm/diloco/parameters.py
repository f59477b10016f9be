"""Finds the parameters of a loop's model that form the run's flat vector, under the names that the charter uses.

Peers must agree on these names, because the vector is sorted by them and the charter holds a digest of them. Wrappers
such as DistributedDataParallel, `torch.compile` and peft rename parameters, so their additions are removed here.

In a run that trains a LoRA adapter, the model's layers are compared with the charter's adapter, without importing peft.
The charter's names are those of a model with injected layers and an adapter called "default".
"""

import math
import re
from collections.abc import Mapping, Sequence
from types import MethodType
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor, nn

from swarm.charter.model import Adapter, Model
from swarm.errors import ModelError
from swarm.vector.flatten import TensorSpan, gather, named_parameters, schema, schema_digest
from swarm.vector.grid import Vector

_COMPILED = "_orig_mod"
"""The attribute in which `torch.compile` keeps the module that it was given."""
_ADAPTER_NAME = re.compile(r"(?<=\.lora_[AB]\.)[^.]+\.(?=weight$)")
"""Matches the `default.` in a name such as `q_proj.lora_A.default.weight`."""
_WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module|base_layer)(\.|$)")
_PEFT_PREFIX = "base_model.model."
_REMEDY = "make the adapter with swarm.lora_config(run)"


def is_synchronised(model: nn.Module) -> bool:
    """Return whether several ranks that train this model keep one set of weights, either replicated or sharded."""
    while isinstance(getattr(model, _COMPILED, None), nn.Module):
        model = getattr(model, _COMPILED)
    is_sharded = any(hasattr(parameter, "to_local") for parameter in model.parameters())
    return is_sharded or isinstance(model, nn.parallel.DistributedDataParallel)


def drop_gathered_weights(model: nn.Module) -> None:
    """Make FSDP drop the full weights that it gathered for a forward pass, which it would reuse even if outdated."""
    for module in model.modules():
        reshard = getattr(module, "reshard", None)
        if isinstance(reshard, MethodType):
            reshard()


def add_gradients(weights: Sequence[TensorSpan], sum_N: Vector) -> None:
    """Add the parameters' gradients to a flat vector. A missing gradient counts as zeros."""
    gradients: dict[str, Tensor] = {}
    for span in weights:
        gradient = span.whole.grad
        gradients[span.name] = torch.zeros(span.whole.shape) if gradient is None else gradient

    gradient_N = np.empty_like(sum_N)
    gather(gradients, gradient_N)
    sum_N += gradient_N


def unwrap_model(model: nn.Module) -> nn.Module:
    """Return the model inside any wrappers that compile it or make it data-parallel."""
    while True:
        if isinstance(model, nn.parallel.DistributedDataParallel | nn.DataParallel):
            model = cast("nn.Module", model.module)
        elif isinstance(getattr(model, _COMPILED, None), nn.Module):
            model = getattr(model, _COMPILED)
        else:
            return model


def saved_name(name: str) -> str:
    """Return a tensor's name without the parts that a saved file may lack: wrappers, and the name of peft's adapter."""
    return _ADAPTER_NAME.sub("", plain_name(name))


def plain_name(name: str) -> str:
    """Return the name of a layer or parameter without the wrappers of peft, compilation and checkpointing."""
    return _WRAPPERS.sub("", name).removeprefix(_PEFT_PREFIX).rstrip(".")


def shared_parameters(model: nn.Module) -> dict[str, Tensor]:
    """Return all parameters of a model, sorted by the names that they had before it was compiled or made parallel."""
    parameters = named_parameters(unwrap_model(model))
    # Submodules that were compiled separately still have the wrapper in the middle of their parameters' names.
    renamed = {name.replace(f"{_COMPILED}.", ""): parameter for name, parameter in parameters.items()}
    return dict(sorted(renamed.items()))


def find_vector(model: nn.Module, charter: Model) -> dict[str, Tensor]:
    """Return the parameters that form the run's vector: the adapter, all parameters, or only the trainable ones.

    The charter's digest decides which. A model without frozen parameters leaves no choice, so it is not checked here,
    and the node refuses it if it is not the charter's.

    Raises:
        ModelError: The adapter is not the charter's, or no choice of parameters matches the charter.
    """

    def matches_charter(named: Mapping[str, Tensor]) -> bool:
        return schema_digest(schema(named.items())) == charter.schema_digest

    if charter.is_adapter:
        factors = adapter_parameters(unwrap_model(model), charter.adapter)
        if not matches_charter(factors):
            raise ModelError(
                f"the model's adapter has {_numel(factors):,} parameters, and their names or shapes are not those of "
                f"the charter's {charter.parameters:,}: adapt every layer of {charter.origin} that the run adapts, "
                "with swarm.lora_config(run)"
            )
        return factors

    parameters = shared_parameters(model)
    trainable = {name: parameter for name, parameter in parameters.items() if parameter.requires_grad}
    if len(trainable) == len(parameters) or matches_charter(parameters):
        return parameters

    as_peft_saves = {_ADAPTER_NAME.sub("", name): parameter for name, parameter in trainable.items()}
    for candidate in (trainable, as_peft_saves):
        # Dropping the adapters' names merges the parameters of different adapters, which the length reveals.
        if len(candidate) == len(trainable) and matches_charter(candidate):
            return dict(sorted(candidate.items()))
    raise ModelError(
        f"the charter was made for {charter.parameters:,} parameters. By names and shapes, they are neither this "
        f"model's {_numel(parameters):,} nor its {_numel(trainable):,} trainable ones: train those that the run began "
        "with"
    )


def _numel(named: Mapping[str, Tensor]) -> int:
    return sum(tensor.numel() for tensor in named.values())


def adapter_parameters(model: nn.Module, adapter: Adapter) -> dict[str, Tensor]:
    """Return the LoRA factors of the active adapter under the charter's names.

    If the model has no peft layers, its trainable parameters are taken to be the adapter.

    Raises:
        ModelError: The rank, alpha or targets are not the charter's, or other parameters are trained as well.
    """
    trainable = {plain_name(name): tensor for name, tensor in model.named_parameters() if tensor.requires_grad}
    layers = {plain_name(name): module for name, module in model.named_modules() if _active_adapters(module)}
    if not layers:
        if not trainable or len(trainable) == len(list(model.parameters())):
            raise ModelError(f"this run trains a LoRA adapter on frozen weights, and the model has none: {_REMEDY}")
        return dict(sorted(trainable.items()))

    _check_targets({name.rpartition(".")[2] for name in layers}, adapter)
    factors: dict[str, Tensor] = {}
    for name, layer in layers.items():
        factors |= _layer_factors(name, layer, adapter)

    factor_ids = set(map(id, factors.values()))
    unshared = sorted(name for name, tensor in trainable.items() if id(tensor) not in factor_ids)
    if unshared:
        raise ModelError(
            f"{unshared[0]} is trained, and the run shares the adapter alone ({len(unshared):,} such parameters): "
            "freeze them, and leave out `modules_to_save` and `bias`"
        )
    if not trainable:
        raise ModelError("the model's adapter is frozen: load it with is_trainable=True")
    return dict(sorted(factors.items()))


def _check_targets(targets: set[str], adapter: Adapter) -> None:
    """Check that the model adapts exactly the kinds of layer that the charter names."""
    missing = sorted(set(adapter.targets) - targets)
    extra = sorted(targets - set(adapter.targets))
    if missing or extra:
        fault = f"lacks {', '.join(missing)}" if missing else f"also adapts {', '.join(extra)}"
        raise ModelError(f"the model's adapter {fault}: set target_modules={list(adapter.targets)}, or {_REMEDY}")


def _active_adapters(layer: Any) -> list[str]:
    """Return the adapters that a peft LoRA layer computes with, or an empty list for any other module."""
    is_lora = "scaling" in vars(layer) and "lora_alpha" in vars(layer) and hasattr(layer, "active_adapters")
    if not is_lora:
        return []
    return [name for name in layer.active_adapters if name in layer.scaling]


def _layer_factors(name: str, layer: Any, adapter: Adapter) -> dict[str, Tensor]:
    """Check a LoRA layer's settings against the charter's, and return its two factors under the charter's names."""
    active, *other_adapters = _active_adapters(layer)
    if other_adapters or layer.merged or layer.disable_adapters:
        raise ModelError(f"{name} must compute with one adapter: call set_adapter with its name, and merge none")

    rank = layer.r[active]
    if rank != adapter.rank:
        raise ModelError(f"{name} has rank {rank}, and the charter {adapter.rank}: set r={adapter.rank}, or {_REMEDY}")
    if not math.isclose(layer.scaling[active], adapter.alpha / adapter.rank):
        raise ModelError(
            f"{name} has alpha {layer.lora_alpha[active]} and the scale {layer.scaling[active]:g}, and the charter "
            f"{adapter.alpha} and {adapter.alpha / adapter.rank:g}: set lora_alpha={adapter.alpha} without use_rslora, "
            f"or {_REMEDY}"
        )
    if active in getattr(layer, "lora_variant", ()) or active not in layer.lora_A:
        raise ModelError(f"{name} has a variant of LoRA, such as DoRA, and the run plain LoRA: {_REMEDY}")

    return {f"{name}.{factor}.default.weight": getattr(layer, factor)[active].weight for factor in ("lora_A", "lora_B")}
