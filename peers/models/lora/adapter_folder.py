"""Converts between an adapter run's base, a model of `transformers`, and a folder that peft loads.

The folder needs no frozen weights: names and shapes follow from the charter.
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
_STATED = ("peft_type", "r", "lora_alpha", "lora_dropout", "bias")
"""Stated even if they have peft's defaults, for readers that have no defaults."""
_WHEREABOUTS = ("base_model_name_or_path", "revision")


def build_hollow_model(model: Model) -> Any:
    """A run's model without an adapter, whose weights are zeros that take no memory."""
    with weightless():
        made: Any = build(model.config_json)
    for each in named_parameters(made).values():
        torch.utils.swap_tensors(each, nn.Parameter(without_memory(each)))
    return made


def put_adapter(made: Any, model: Model, base_N: Readable) -> Any:
    """Adds the run's adapter with the factors of a base to a hollow model, and returns that. Raises ModelError."""
    add_adapter(made, model.adapter)
    if schema_digest(schema(vector_parameters(made).items())) != model.schema_digest:
        raise ModelError(
            "peft and transformers give the adapter other layers than the charter has: install the founder's versions"
        )
    load_vector(made, base_N)
    return made


def load_adapted_base(model: Model, base_N: Readable, frozen: Path, files: Path | None) -> Any:
    """A run's model as a trainer holds it, in evaluation mode, with the generation settings among its files."""
    made = load_adapted(frozen, model.adapter)
    load_vector(made, base_N)
    return with_settings(made, files).eval()


def save_adapter(model: Model, base_N: Readable, files: Path | None, folder: Path) -> None:
    """Writes the factors in float32, with all of the model's files. Raises OSError or ModelError."""
    config, factors = _in_peft_terms(model, base_N)
    folder.mkdir(parents=True, exist_ok=True)
    save_tensors(factors, folder / ADAPTER_NAME)
    repository = hub_repository(model.origin)
    whereabouts = (repository, model.origin.partition("@")[2]) if repository else (model.origin, None)
    config |= zip(_WHEREABOUTS, whereabouts, strict=True)
    (folder / ADAPTER_CONFIG_NAME).write_text(json.dumps(config, indent=2, sort_keys=True) + "\n")
    if files is not None:
        put_files(files, folder)
        put_stop_tokens(folder, model.config_json)


def read_adapter(folder: Path, model: Model) -> np.ndarray | None:
    """A folder's factors as a base, float32 [N]; None unless it has the run's rank, scale and layers."""
    base_N = np.zeros(model.parameters, np.float32)
    config, factors = _in_peft_terms(model, base_N)
    try:
        stored = load_file(folder / ADAPTER_NAME)
    except (OSError, SafetensorError):
        return None
    if _computing(_config_in(folder)) != _computing(config) or schema(stored.items()) != schema(factors.items()):
        return None
    gather(stored, base_N)
    return base_N


def is_adapter_of(folder: Path, model: Model, base_N: Readable) -> bool:
    """Whether a folder has exactly the factors of a base, with the run's rank, scale and layers."""
    found_N = read_adapter(folder, model)
    return found_N is not None and np.array_equal(found_N, base_N[: base_N.size])


def frozen_named_in(folder: Path) -> str:
    """The frozen model as a folder's config names it. peft's users put a folder of their own there."""
    return str(_config_in(folder).get(_WHEREABOUTS[0]) or "")


def _computing(config: dict[str, Any]) -> dict[str, Any]:
    """The settings that bear on the model's output. peft's own `save_pretrained` also writes all unused ones."""
    from peft import LoraConfig

    usual, ignored = LoraConfig().to_dict(), (*_WHEREABOUTS, "peft_version", "lora_dropout", "inference_mode")
    used = {key: value for key, value in config.items() if key not in ignored and value and value != usual.get(key)}
    targets = used.get("target_modules")
    return used | {"target_modules": sorted(map(str, targets)) if isinstance(targets, list) else targets}


def _config_in(folder: Path) -> dict[str, Any]:
    try:
        return dict(json.loads((folder / ADAPTER_CONFIG_NAME).read_bytes()))
    except (OSError, ValueError, TypeError, RecursionError):
        return {}


def _in_peft_terms(model: Model, base_N: Readable) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Config and tensors as peft saves them. Unused settings are left out, since older readers refuse them."""
    made = put_adapter(build_hollow_model(model), model, base_N)

    from peft import LoraConfig, get_peft_model_state_dict  # after `add_adapter`, which imports peft quietly

    usual, settings = LoraConfig().to_dict(), made.peft_config["default"].to_dict() | {"inference_mode": True}
    config = {key: value for key, value in settings.items() if key in _STATED or (value and value != usual[key])}
    factors = get_peft_model_state_dict(made, save_embedding_layers=False)
    return json.loads(json.dumps(config, default=sorted)), {_PREFIX + name: each for name, each in factors.items()}
