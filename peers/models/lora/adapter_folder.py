"""Converts between an adapter run's base, a model of `transformers`, and a folder that peft loads.

An *adapter run* trains only the LoRA matrices, or *factors*, of a frozen model. Its *base* is the flat vector of those
factors. The folder needs no frozen weights, because the adapter's names and shapes follow from the charter. They are
found with a *hollow* model, whose own weights take no memory.
"""

import json
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor, nn

from peers.models.card import hub_repository
from peers.models.files import ADAPTER_CONFIG_NAME, ADAPTER_NAME, put_files, put_stop_tokens
from peers.models.lora.adapter import add_adapter
from peers.models.lora.frozen import load_adapted
from peers.models.model import build, load_vector, vector_parameters
from peers.models.outline import weightless
from peers.models.weights import save_tensors, with_settings, without_memory
from swarm.charter.model import Model
from swarm.errors import ModelError
from swarm.vector.flatten import gather, named_parameters, schema, schema_digest
from swarm.vector.grid import Readable

_PREFIX = "base_model.model."
"""A `PeftModel` holds the model under this name."""
_ALWAYS_WRITTEN = ("peft_type", "r", "lora_alpha", "lora_dropout", "bias")
"""The settings that are written even if they have peft's defaults, for readers that have no defaults."""
BASE_MODEL_KEY = "base_model_name_or_path"
_IRRELEVANT_TO_OUTPUT = (BASE_MODEL_KEY, "revision", "peft_version", "lora_dropout", "inference_mode")


def build_hollow_model(model: Model) -> Any:
    """Build a run's model without an adapter, with weights that are zeros and take no memory."""
    with weightless():
        hollow_model: Any = build(model.config_json)
    for parameter in named_parameters(hollow_model).values():
        torch.utils.swap_tensors(parameter, nn.Parameter(without_memory(parameter)))
    return hollow_model


def put_adapter(hollow_model: Any, model: Model, base_N: Readable) -> Any:
    """Add the run's adapter, with the factors of a base, to a hollow model, and return that. Raises ModelError."""
    add_adapter(hollow_model, model.adapter)
    if schema_digest(schema(vector_parameters(hollow_model).items())) != model.schema_digest:
        raise ModelError(
            "peft and transformers give the adapter other layers than the charter has: install the founder's versions"
        )
    load_vector(hollow_model, base_N)
    return hollow_model


def load_adapted_base(model: Model, base_N: Readable, frozen: Path, files: Path | None) -> Any:
    """Load a base on its frozen weights as a trainer holds it, in evaluation mode and with its generation settings."""
    adapted_model = load_adapted(frozen, model.adapter)
    load_vector(adapted_model, base_N)
    return with_settings(adapted_model, files).eval()


def save_adapter(model: Model, base_N: Readable, files: Path | None, folder: Path) -> None:
    """Write a base as a peft folder in float32, with all of the model's files. Raises OSError or ModelError."""
    config, factors = _to_peft_format(model, base_N)
    folder.mkdir(parents=True, exist_ok=True)
    save_tensors(factors, folder / ADAPTER_NAME)

    repository = hub_repository(model.origin)
    if repository:
        config |= {BASE_MODEL_KEY: repository, "revision": model.origin.partition("@")[2]}
    else:
        config |= {BASE_MODEL_KEY: model.origin, "revision": None}
    (folder / ADAPTER_CONFIG_NAME).write_text(json.dumps(config, indent=2, sort_keys=True) + "\n", encoding="utf-8")

    if files is not None:
        put_files(files, folder)
        put_stop_tokens(folder, model.config_json)


def read_adapter(folder: Path, model: Model) -> np.ndarray | None:
    """Return a peft folder's factors as a base, float32 [N], or None unless it has the run's rank, scale and layers."""
    base_N = np.zeros(model.parameters, np.float32)
    run_config, run_factors = _to_peft_format(model, base_N)
    try:
        stored = load_file(folder / ADAPTER_NAME)
    except OSError, SafetensorError:
        return None

    if _effective_settings(_read_config(folder)) != _effective_settings(run_config):
        return None
    if schema(stored.items()) != schema(run_factors.items()):
        return None
    gather(stored, base_N)
    return base_N


def is_adapter_of(folder: Path, model: Model, base_N: Readable) -> bool:
    """Return whether a folder has exactly the factors of a base, with the run's rank, scale and layers."""
    stored_N = read_adapter(folder, model)
    return stored_N is not None and np.array_equal(stored_N, base_N[: base_N.size])


def frozen_named_in(folder: Path) -> str:
    """Return the frozen model that a folder's config names. peft's users put a folder of their own there."""
    return str(_read_config(folder).get(BASE_MODEL_KEY) or "")


def _effective_settings(config: dict[str, Any]) -> dict[str, Any]:
    """Return the settings that affect the model's output. peft's own `save_pretrained` also writes all unused ones."""
    from peft import LoraConfig

    defaults = LoraConfig().to_dict()
    settings = {
        key: value
        for key, value in config.items()
        if key not in _IRRELEVANT_TO_OUTPUT and value and value != defaults.get(key)
    }
    targets = settings.get("target_modules")
    settings["target_modules"] = sorted(map(str, targets)) if isinstance(targets, list) else targets
    return settings


def _read_config(folder: Path) -> dict[str, Any]:
    try:
        return dict(json.loads((folder / ADAPTER_CONFIG_NAME).read_bytes()))
    except OSError, ValueError, TypeError, RecursionError:
        return {}


def _to_peft_format(model: Model, base_N: Readable) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return the config and tensors as peft saves them, but without unused settings, which older readers refuse."""
    adapted_model = put_adapter(build_hollow_model(model), model, base_N)

    from peft import LoraConfig, get_peft_model_state_dict  # after `add_adapter`, which imports peft quietly

    defaults = LoraConfig().to_dict()
    settings = adapted_model.peft_config["default"].to_dict() | {"inference_mode": True}
    config = {
        key: value for key, value in settings.items() if key in _ALWAYS_WRITTEN or (value and value != defaults[key])
    }
    factors = get_peft_model_state_dict(adapted_model, save_embedding_layers=False)
    plain_config = json.loads(json.dumps(config, default=sorted))  # turns sets into sorted lists
    return plain_config, {_PREFIX + name: factor for name, factor in factors.items()}
