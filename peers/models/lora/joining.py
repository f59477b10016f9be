"""Joins the LoRA adapters of a build's stages into one adapter for peft.

Each stage adds `scale * B @ A` to the weights that the stage before it has left. The sum of those products is the
product of the stages' factors side by side, so the joined adapter is exact, and its rank is the sum of theirs.

Shapes: O is a layer's outputs, I its inputs, and R the rank.
"""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor

from peers.data.tokenizer import read_json_object
from peers.models.files import ADAPTER_CONFIG_NAME, ADAPTER_NAME
from peers.models.weights import save_tensors
from swarm.errors import ModelError

_PER_LAYER_SETTINGS = ("rank_pattern", "alpha_pattern", "use_rslora", "use_dora", "target_parameters")
"""The settings under which a layer's factors or scale are not the plain ones."""


def join_adapters(stages: Sequence[Path], folder: Path) -> None:
    """Write the sum of the adapters in these folders into `folder`. Raises ModelError or OSError."""
    configs = [read_json_object(stage / ADAPTER_CONFIG_NAME) for stage in stages]
    adapters = [load_file(stage / ADAPTER_NAME) for stage in stages]
    if len(stages) == 1:
        config = configs[0]
        joined = adapters[0]
    else:
        _require_joinable(configs, adapters)
        scales = [config["lora_alpha"] / config["r"] for config in configs]
        joined = {name: _join_factor(name, adapters, scales) for name in adapters[0]}
        rank = sum(config["r"] for config in configs)
        config = configs[0] | {"r": rank, "lora_alpha": rank}

    save_tensors(joined, folder / ADAPTER_NAME)
    (folder / ADAPTER_CONFIG_NAME).write_text(json.dumps(config, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def _require_joinable(configs: Sequence[dict[str, Any]], adapters: Sequence[dict[str, Tensor]]) -> None:
    has_scales = all(config.get("r") and config.get("lora_alpha") for config in configs)
    has_special_layers = any(config.get(key) for config in configs for key in _PER_LAYER_SETTINGS)
    has_same_layers = all(adapter.keys() == adapters[0].keys() for adapter in adapters)
    has_only_factors = all(name.endswith((".lora_A.weight", ".lora_B.weight")) for name in adapters[0])
    if has_special_layers or not (has_scales and has_same_layers and has_only_factors):
        raise ModelError("the adapters of the build's stages cannot be joined into one: leave --format out")


def _join_factor(name: str, adapters: Sequence[dict[str, Tensor]], scales: Sequence[float]) -> Tensor:
    factors = [adapter[name].float() for adapter in adapters]
    if name.endswith(".lora_A.weight"):
        return torch.cat(factors, dim=0)  # each is [R, I]
    return torch.cat([scale * factor_OR for scale, factor_OR in zip(scales, factors, strict=True)], dim=1)
