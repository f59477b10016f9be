"""Finds the parameters of a loop's model that are the run's flat vector, under the names that the charter has.

Wrappers change names: DistributedDataParallel, `torch.compile`, peft. None of them changes the vector.

LoRA layers are compared with the charter's adapter, without importing peft. The charter's names are those of a model
with injected layers, and an adapter called "default".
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
"""Where `torch.compile` keeps the module that it was given."""
_ADAPTER_NAME = re.compile(r"(?<=\.lora_[AB]\.)[^.]+\.(?=weight$)")
_WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module|base_layer)(\.|$)")
_PEFT_MODEL = "base_model.model."
_REMEDY = "make the adapter with swarm.lora_config(run)"


def is_kept_together(model: nn.Module) -> bool:
    """Whether several ranks that step this model keep the same weights, or each a part of them."""
    while isinstance(compiled := getattr(model, _COMPILED, None), nn.Module):
        model = compiled
    is_sharded = any(hasattr(parameter, "to_local") for parameter in model.parameters())
    return is_sharded or isinstance(model, nn.parallel.DistributedDataParallel)


def drop_gathered_weights(model: nn.Module) -> None:
    """Makes FSDP drop the weights that it has gathered for a forward pass: it would use them again."""
    for module in model.modules():
        if isinstance(reshard := getattr(module, "reshard", None), MethodType):
            reshard()


def add_gradients(weights: Sequence[TensorSpan], sum_N: Vector) -> None:
    """Adds the parameters' gradients to a flat vector. A parameter without one adds zeros."""
    gradients = {
        span.name: torch.zeros(span.whole.shape) if span.whole.grad is None else span.whole.grad for span in weights
    }
    gradient_N = np.empty_like(sum_N)
    gather(gradients, gradient_N)
    sum_N += gradient_N


def unwrap_model(model: nn.Module) -> nn.Module:
    """A model as it was before it was compiled or made parallel."""
    while True:
        if isinstance(model, nn.parallel.DistributedDataParallel | nn.DataParallel):
            model = cast("nn.Module", model.module)
        elif isinstance(compiled := getattr(model, _COMPILED, None), nn.Module):
            model = compiled
        else:
            return model


def shared_parameters(model: nn.Module) -> dict[str, Tensor]:
    """All of a model's parameters, sorted by the names that they have before it is compiled or made parallel."""
    # Compiled parts of the model have the prefix in the names of their parameters.
    named = {name.replace(f"{_COMPILED}.", ""): each for name, each in named_parameters(unwrap_model(model)).items()}
    return dict(sorted(named.items()))


def find_vector(model: nn.Module, charter: Model) -> dict[str, Tensor]:
    """The run's vector in a model: its adapter; or else all parameters, or the trainable ones, as the charter has them.

    A model without frozen parameters is left to the node, which refuses one that is not the charter's.

    Raises:
        ModelError: the adapter is not the charter's, or neither choice of parameters is.
    """

    def fits(named: Mapping[str, Tensor]) -> bool:
        return schema_digest(schema(named.items())) == charter.schema_digest

    if charter.is_adapter:
        factors = adapter_parameters(unwrap_model(model), charter.adapter)
        if not fits(factors):
            raise ModelError(
                f"the model's adapter has {_count(factors):,} parameters, and their names or shapes are not those of "
                f"the charter's {charter.parameters:,}: adapt every layer of {charter.origin} that the run adapts, "
                "with swarm.lora_config(run)"
            )
        return factors
    every = shared_parameters(model)
    trained = {name: each for name, each in every.items() if each.requires_grad}
    if len(trained) == len(every) or fits(every):
        return every
    as_peft_saves = {_ADAPTER_NAME.sub("", name): each for name, each in trained.items()}
    for named in (trained, as_peft_saves):
        if len(named) == len(trained) and fits(named):
            return dict(sorted(named.items()))
    raise ModelError(
        f"the charter was made for {charter.parameters:,} parameters. By names and shapes, they are neither this "
        f"model's {_count(every):,} nor its {_count(trained):,} trainable ones: train those that the run began with"
    )


def _count(named: Mapping[str, Tensor]) -> int:
    return sum(each.numel() for each in named.values())


def saved_name(name: str) -> str:
    """A tensor's name without the parts that a file may lack: those of wrappers, and the name of peft's adapter."""
    return _ADAPTER_NAME.sub("", plain_name(name))


def plain_name(name: str) -> str:
    """The name of a layer or parameter without its wrappers: peft, the compiler, and activation checkpointing."""
    return _WRAPPERS.sub("", name).removeprefix(_PEFT_MODEL).rstrip(".")


def adapter_parameters(model: nn.Module, adapter: Adapter) -> dict[str, Tensor]:
    """The factors of the active adapter, by the charter's names. Without layers of peft: the trainable parameters.

    Raises:
        ModelError: rank, alpha or targets are not the charter's, or other parameters are trained too.
    """
    trained = {plain_name(name): each for name, each in model.named_parameters() if each.requires_grad}
    layers = {plain_name(name): each for name, each in model.named_modules() if _active(each)}
    if not layers:
        if not trained or len(trained) == len(list(model.parameters())):
            raise ModelError(f"this run trains a LoRA adapter on frozen weights, and the model has none: {_REMEDY}")
        return dict(sorted(trained.items()))
    targets = {name.rpartition(".")[2] for name in layers}
    lacking, extra = sorted({*adapter.targets} - targets), sorted(targets - {*adapter.targets})
    if lacking or extra:
        fault = f"lacks {', '.join(lacking)}" if lacking else f"also adapts {', '.join(extra)}"
        raise ModelError(f"the model's adapter {fault}: set target_modules={list(adapter.targets)}, or {_REMEDY}")
    factors = {key: each for name, layer in layers.items() for key, each in _factors(name, layer, adapter).items()}
    ours = set(map(id, factors.values()))
    if others := sorted(name for name, each in trained.items() if id(each) not in ours):
        raise ModelError(
            f"{others[0]} is trained, and the run shares the adapter alone ({len(others):,} such parameters): "
            "freeze them, and leave out `modules_to_save` and `bias`"
        )
    if not trained:
        raise ModelError("the model's adapter is frozen: load it with is_trainable=True")
    return dict(sorted(factors.items()))


def _active(layer: Any) -> list[str]:
    """The adapters that a layer of peft computes with."""
    is_lora = "scaling" in vars(layer) and "lora_alpha" in vars(layer) and hasattr(layer, "active_adapters")
    return [name for name in layer.active_adapters if name in layer.scaling] if is_lora else []


def _factors(name: str, layer: Any, adapter: Adapter) -> dict[str, Tensor]:
    active, *more = _active(layer)
    if more or layer.merged or layer.disable_adapters:
        raise ModelError(f"{name} must compute with one adapter: call set_adapter with its name, and merge none")
    if (rank := layer.r[active]) != adapter.rank:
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
