"""Compares the LoRA layers of a loop's model with the charter's adapter. Reads peft's layers without importing it.

The charter's names are those of a model with injected layers, and an adapter called "default".
"""

import math
import re
from typing import Any

from torch import Tensor, nn

from swarm.charter.model import Adapter
from swarm.errors import ModelError

_WRAPPERS = re.compile(r"\b(_orig_mod|_checkpoint_wrapped_module|base_layer)(\.|$)")
_PEFT_MODEL = "base_model.model."
_REMEDY = "make the adapter with peers.hugging_face.lora_config(run)"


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
    _check_targets({name.rpartition(".")[2] for name in layers}, adapter)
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


def _check_targets(targets: set[str], adapter: Adapter) -> None:
    lacking, extra = sorted({*adapter.targets} - targets), sorted(targets - {*adapter.targets})
    if lacking or extra:
        fault = f"lacks {', '.join(lacking)}" if lacking else f"also adapts {', '.join(extra)}"
        raise ModelError(f"the model's adapter {fault}: set target_modules={list(adapter.targets)}, or {_REMEDY}")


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
