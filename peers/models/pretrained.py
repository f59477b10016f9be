"""Loads configs, models and tokenizers with `transformers`, from local files and with its built-in code only.

A model's files may come from a stranger. `swarm.hub_code` explains how they could make `transformers` run other code.
"""

from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

_BUILT_IN_ATTENTION = ("eager", "sdpa", "flex_attention")
"""Flash attention is not among them, because `transformers` fetches it from the Hub if its package is missing."""
_BUILT_IN_EXPERTS = ("eager", "auto", "grouped_mm", "batched_mm")


def load_config(folder: Path | str) -> Any:
    """Returns the config of a model folder."""
    config = AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
    drop_hub_kernels(config)
    return config


def drop_hub_kernels(config: Any) -> None:
    """Resets any choice of attention or experts that needs a Hub kernel. The defaults compute the same function."""
    if config._attn_implementation not in _BUILT_IN_ATTENTION:
        config._attn_implementation_internal = None
    if config._experts_implementation not in _BUILT_IN_EXPERTS:
        config._experts_implementation_internal = None
    for name in config.sub_configs:
        part = getattr(config, name, None)
        if part is not None:
            drop_hub_kernels(part)


def new_causal_lm(config: Any, dtype: torch.dtype | None = None) -> Any:
    """Returns a causal LM with fresh weights, by default in the config's dtype."""
    drop_hub_kernels(config)
    precision = {} if dtype is None else {"dtype": dtype}
    return AutoModelForCausalLM.from_config(config, trust_remote_code=False, **precision)


def load_causal_lm(folder: Path | str) -> tuple[Any, dict[str, Any]]:
    """Returns a folder's causal LM in float32, and the report of `transformers` on missing and unexpected weights."""
    loaded: Any = AutoModelForCausalLM.from_pretrained(
        folder,
        config=load_config(folder),
        dtype=torch.float32,
        local_files_only=True,
        use_safetensors=True,
        trust_remote_code=False,
        use_kernels=False,
        output_loading_info=True,
    )
    return loaded


def load_tokenizer(folder: Path | str) -> Any:
    """Returns the tokenizer of a model folder."""
    return AutoTokenizer.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
