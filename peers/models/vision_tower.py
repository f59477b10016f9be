"""Detects when a run's model has a vision tower (an image encoder) that an export or a fine-tuned copy leaves out."""

import json
from pathlib import Path
from typing import Any

from peers.models.hub import CONFIG_NAME

_TOWER_KEY = "vision_config"


def has_tower(config_json: str) -> bool:
    """Return whether a config describes a vision tower. The config is "" for a model that is not of `transformers`."""
    return bool(config_json and json.loads(config_json).get(_TOWER_KEY))


def is_tower_missing(config_json: str, folder: Path) -> bool:
    """Return whether a model folder lacks the tower of the run's config. An adapter's folder has no config."""
    config = folder / CONFIG_NAME
    return has_tower(config_json) and config.is_file() and not has_tower(config.read_text(encoding="utf-8"))


def loads_without_tower(config_json: str) -> bool:
    """Return whether `AutoModelForCausalLM` keeps only the language model of a model with a tower, as for Qwen3.5."""
    if not has_tower(config_json):
        return False
    from transformers.models.auto.configuration_auto import CONFIG_MAPPING
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING

    config_class = CONFIG_MAPPING[json.loads(config_json)["model_type"]]
    if config_class not in MODEL_FOR_CAUSAL_LM_MAPPING:  # Mistral 3, which is loaded whole
        return False
    model_class: Any = MODEL_FOR_CAUSAL_LM_MAPPING[config_class]
    return model_class.config_class is not config_class
