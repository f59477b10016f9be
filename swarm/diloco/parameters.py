"""Finds the parameters of a loop's model that form the run's flat vector, under the names that the charter uses.

Peers must agree on these names, because the vector is sorted by them and the charter holds a digest of them. Wrappers
such as DistributedDataParallel, `torch.compile` and peft rename parameters, so their additions are removed here.
The loop's local parameters are left out, or replaced by stand-ins if the run shares them (`local_parameters.py`).

In a run that trains a LoRA adapter, the model's layers are compared with the charter's adapter, without importing peft.
The charter's names are those of a model with injected layers and an adapter called "default".
"""

import math
from collections.abc import Iterable, Mapping
from itertools import chain
from types import MethodType
from typing import Any

from torch import Tensor, nn

from swarm.charter.model import Adapter, Model
from swarm.diloco.local_parameters import NO_LOCAL_PARAMETERS, LocalParameters
from swarm.diloco.model_names import ADAPTER_NAME, COMPILED, plain_name, renamings, unwrap_model
from swarm.errors import ModelError
from swarm.vector.flatten import named_parameters, schema, schema_digest

LOCAL_REMEDY = "name your site's own parameters in run.wrap(..., local=[...])"
_REMEDY = "make the adapter with swarm.lora_config(run)"


def is_synchronised(model: nn.Module) -> bool:
    """Return whether several ranks that train this model keep one set of weights, either replicated or sharded."""
    while isinstance(getattr(model, COMPILED, None), nn.Module):
        model = getattr(model, COMPILED)
    is_sharded = any(hasattr(parameter, "to_local") for parameter in model.parameters())
    return is_sharded or isinstance(model, nn.parallel.DistributedDataParallel)


def drop_gathered_weights(model: nn.Module) -> None:
    """Make FSDP drop the full weights that it gathered for a forward pass, which it would reuse even if outdated."""
    for module in model.modules():
        reshard = getattr(module, "reshard", None)
        if isinstance(reshard, MethodType):
            reshard()


def shared_parameters(model: nn.Module) -> dict[str, Tensor]:
    """Return all parameters of a model, sorted by the names that they had before it was compiled or made parallel."""
    parameters = named_parameters(unwrap_model(model))
    # Submodules that were compiled separately still have the wrapper in the middle of their parameters' names.
    renamed = {name.replace(f"{COMPILED}.", ""): parameter for name, parameter in parameters.items()}
    return dict(sorted(renamed.items()))


def find_vector(model: nn.Module, charter: Model, local: LocalParameters = NO_LOCAL_PARAMETERS) -> dict[str, Tensor]:
    """Return the parameters that form the run's vector: the adapter, all parameters, or only the trainable ones.

    The charter's digest decides which. A model without frozen parameters leaves no choice, so it is not checked here,
    and the node refuses it if it is not the charter's.

    Raises:
        ModelError: The adapter is not the charter's, or no choice of parameters matches the charter.
    """
    if charter.is_adapter:
        factors = adapter_parameters(unwrap_model(model), charter.adapter, local)
        vector = match_charter([factors], charter, local)
        if vector is None:
            raise ModelError(
                f"the model's adapter has {_numel(factors):,} parameters, and their names or shapes are not those of "
                f"the charter's {charter.parameters:,}: adapt every layer of {charter.origin} that the run adapts, "
                "with swarm.lora_config(run)"
            )
        return vector

    parameters = shared_parameters(model)
    trainable = {name: parameter for name, parameter in parameters.items() if parameter.requires_grad}
    choices = [parameters, trainable]
    as_peft_saves = {ADAPTER_NAME.sub("", name): parameter for name, parameter in trainable.items()}
    # Dropping the adapters' names merges the parameters of different adapters, which the length reveals.
    if len(as_peft_saves) == len(trainable):
        choices.append(as_peft_saves)

    vector = match_charter(choices, charter, local)
    if vector is not None:
        return vector
    if len(trainable) == len(parameters):
        return local.without_local(parameters)
    raise ModelError(
        f"the charter was made for {charter.parameters:,} parameters. By names and shapes, they are neither this "
        f"model's {_numel(parameters):,} nor its {_numel(trainable):,} trainable ones: train those that the run began "
        f"with, and {LOCAL_REMEDY}"
    )


def match_charter(
    choices: Iterable[Mapping[str, Tensor]], charter: Model, local: LocalParameters
) -> dict[str, Tensor] | None:
    """Return the vector for the first choice of tensors that has the charter's names and shapes, or None if none has.

    Local tensors are left out of it, or have stand-ins if the charter includes them. The names may have prefixes
    that wrappers have added.
    """
    for named in chain.from_iterable(map(renamings, choices)):
        for candidate in local.candidates(named):
            if schema_digest(schema(candidate.items())) == charter.schema_digest:
                return local.with_stand_ins(dict(sorted(candidate.items())))
    return None


def _numel(named: Mapping[str, Tensor]) -> int:
    return sum(tensor.numel() for tensor in named.values())


def adapter_parameters(model: nn.Module, adapter: Adapter, local: LocalParameters) -> dict[str, Tensor]:
    """Return the LoRA factors of the active adapter under the charter's names.

    If the model has no peft layers, its trainable parameters are taken to be the adapter.

    Raises:
        ModelError: The rank, alpha or targets are not the charter's, or other parameters are trained as well by a
            loop that has named no local ones.
    """
    trainable = {plain_name(name): tensor for name, tensor in model.named_parameters() if tensor.requires_grad}
    modules = {plain_name(name): module for name, module in model.named_modules() if _active_adapters(module)}
    if not modules:
        if not trainable or len(trainable) == len(list(model.parameters())):
            raise ModelError(f"this run trains a LoRA adapter on frozen weights, and the model has none: {_REMEDY}")
        return dict(sorted(trainable.items()))

    # A site's own adapter may also be on layers that the run does not adapt.
    layers = {
        name: layer
        for name, layer in modules.items()
        if name.rpartition(".")[2] in adapter.targets or _shared_adapters(layer, local)
    }
    _check_targets({name.rpartition(".")[2] for name in layers}, adapter)
    factors: dict[str, Tensor] = {}
    for name, layer in layers.items():
        factors |= _layer_factors(name, layer, adapter, local)

    factor_ids = set(map(id, factors.values()))
    unshared = {name: tensor for name, tensor in local.without_local(trainable).items() if id(tensor) not in factor_ids}
    if unshared and not local.patterns:
        raise ModelError(
            f"{min(unshared)} is trained, and the run shares the adapter alone ({len(unshared):,} such parameters): "
            f"freeze them and leave out `modules_to_save` and `bias`, or {LOCAL_REMEDY}"
        )
    local.include_unshared(unshared)
    if not any(factor.requires_grad for factor in factors.values()):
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


def _shared_adapters(layer: Any, local: LocalParameters) -> list[str]:
    """Return the active adapters of a LoRA layer, except those whose factors are both local."""

    def is_local(name: str) -> bool:
        return name in layer.lora_A and layer.lora_A[name].weight in local and layer.lora_B[name].weight in local

    return [name for name in _active_adapters(layer) if not is_local(name)]


def _layer_factors(name: str, layer: Any, adapter: Adapter, local: LocalParameters) -> dict[str, Tensor]:
    """Check a LoRA layer's settings against the charter's, and return its two factors under the charter's names."""
    # If all adapters of the layer are local, the first one shows the shapes of the stand-ins.
    active, *other_adapters = _shared_adapters(layer, local) or _active_adapters(layer)[:1]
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
