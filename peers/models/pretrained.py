"""Loads configs, models and tokenizers with `transformers`, from local files and with its built-in code only.

A model's files may come from a stranger, and `swarm.runtime.hub_code` explains how they could make `transformers` run
other code.
"""

from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText, AutoTokenizer
from transformers.models.auto.configuration_auto import CONFIG_MAPPING
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING

from peers.models.hub import CONFIG_NAME, has_weights, weight_names
from swarm.charter.model import IMAGE_TEXT_TYPES

_BUILT_IN_ATTENTION = ("eager", "sdpa", "flex_attention")
"""Flash attention is not among them, because `transformers` fetches it from the Hub if its package is missing."""
_BUILT_IN_EXPERTS = ("eager", "auto", "grouped_mm", "batched_mm")


def load_config(folder: Path | str) -> Any:
    """Return the config of a model folder."""
    config = AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    config.update(head_settings(Path(folder), config.model_type))
    drop_hub_kernels(config)
    return config


def lacks_causal_lm(model_type: str) -> bool:
    """Return whether `transformers` knows a type of model, but cannot build a causal LM of it."""
    if model_type not in CONFIG_MAPPING or model_type in IMAGE_TEXT_TYPES:
        return False
    return CONFIG_MAPPING[model_type] not in MODEL_FOR_CAUSAL_LM_MAPPING


def head_settings(folder: Path, model_type: str) -> dict[str, Any]:
    """Return the config fields that give a model a separate head, if its checkpoint has one despite its config.

    A `mistral3` config ties the head to the embeddings unless it says otherwise. `from_pretrained` unties them when it
    finds both tensors, but peers build their model from the config alone.
    """
    if model_type not in IMAGE_TEXT_TYPES or not has_weights(folder):
        return {}
    for file_name in weight_names(folder):
        with suppress(SafetensorError), safe_open(folder / file_name, "pt", backend="pread") as file:
            if any(name.endswith("lm_head.weight") for name in file.offset_keys()):
                return {"tie_word_embeddings": False}
    return {}  # a damaged file is reported when its weights are read


def _auto_class(config: Any) -> Any:
    needs_image_class = config is not None and config.model_type in IMAGE_TEXT_TYPES
    return AutoModelForImageTextToText if needs_image_class else AutoModelForCausalLM


def drop_hub_kernels(config: Any) -> None:
    """Reset any choice of attention or experts that needs a Hub kernel. The defaults compute the same function."""
    if config._attn_implementation not in _BUILT_IN_ATTENTION:
        config._attn_implementation_internal = None
    if config._experts_implementation not in _BUILT_IN_EXPERTS:
        config._experts_implementation_internal = None
    for name in config.sub_configs:
        part = getattr(config, name, None)
        if part is not None:
            drop_hub_kernels(part)


def new_causal_lm(config: Any, dtype: torch.dtype | None = None) -> Any:
    """Return a causal LM with fresh weights, by default in the config's dtype."""
    drop_hub_kernels(config)
    precision = {} if dtype is None else {"dtype": dtype}
    return _auto_class(config).from_config(config, trust_remote_code=False, **precision)


def load_causal_lm(folder: Path | str) -> tuple[Any, dict[str, Any]]:
    """Return a folder's causal LM in float32, and the report of `transformers` on missing and unexpected weights."""
    # An adapter's folder has no config. transformers then loads the base model that the adapter names.
    config = load_config(folder) if Path(folder, CONFIG_NAME).is_file() else None
    return _auto_class(config).from_pretrained(
        folder,
        config=config,
        dtype=torch.float32,
        local_files_only=True,
        use_safetensors=True,
        trust_remote_code=False,
        use_kernels=False,
        output_loading_info=True,
    )


def load_tokenizer(folder: Path | str) -> Any:
    """Return the tokenizer of a model folder."""
    return AutoTokenizer.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
