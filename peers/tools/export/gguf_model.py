"""Lists the architectures that can be exported as GGUF, and translates their hyperparameters for llama.cpp.

A config with a setting that llama.cpp would ignore is refused, because the file would load but compute another model.
"""

import json
from collections.abc import Iterator
from typing import Any

from gguf import MODEL_ARCH, GGUFWriter, RopeScalingType

from swarm.errors import ModelError

ARCHITECTURES = {
    "llama": MODEL_ARCH.LLAMA,
    "mistral": MODEL_ARCH.LLAMA,
    "qwen2": MODEL_ARCH.QWEN2,
    "qwen3": MODEL_ARCH.QWEN3,
    "gpt_neox": MODEL_ARCH.GPTNEOX,
}
"""The architecture in llama.cpp for each `model_type` of transformers."""
_GELU_VARIANTS = ("gelu", "gelu_new", "gelu_fast", "gelu_pytorch_tanh")
"""llama.cpp has one approximation for all of these."""
_YARN_DEFAULTS = {"beta_fast": 32, "beta_slow": 1, "truncate": True, "attention_factor": None, "mscale_all_dim": None}
"""The settings of YaRN's RoPE scaling that llama.cpp assumes."""


def unsupported(subject: str) -> ModelError:
    """Return the error for a kind of model or tokenizer that cannot be converted."""
    return ModelError(f"GGUF is not written for {subject}: export with --format hf, and try llama.cpp's own converter")


def read_config(config_json: str | bytes) -> Any:
    """Parse a config with transformers, which adds all defaults. Raises ModelError unless it can be converted."""
    try:
        fields = json.loads(config_json)
        model_type = str(fields.pop("model_type"))
    except ValueError, KeyError, TypeError, AttributeError:
        raise unsupported("a model without a transformers config") from None
    if model_type not in ARCHITECTURES:
        raise unsupported(f"{model_type} models, only for {', '.join(ARCHITECTURES)}")

    from huggingface_hub.errors import StrictDataclassError
    from transformers import AutoConfig

    try:
        config = AutoConfig.for_model(model_type, **fields)
    except (ValueError, KeyError, TypeError, StrictDataclassError) as error:
        raise ModelError(f"transformers refuses the model's config: {error}") from None
    settings = list(_unsupported_settings(config))
    if settings:
        raise unsupported(f"{model_type} models with {' and '.join(settings)}")
    return config


def head_size(config: Any) -> int:
    """Return the number of dimensions of one attention head."""
    return getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads


def add_hyperparameters(writer: GGUFWriter, config: Any) -> None:
    """Add the model's sizes, norms and rotary position embedding (RoPE) to the file's metadata."""
    writer.add_vocab_size(config.vocab_size)
    writer.add_context_length(_context_length(config))
    writer.add_block_count(config.num_hidden_layers)
    writer.add_embedding_length(config.hidden_size)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count(config.num_attention_heads)
    writer.add_key_length(head_size(config))
    writer.add_value_length(head_size(config))
    if config.model_type == "gpt_neox":
        writer.add_layer_norm_eps(config.layer_norm_eps)
        writer.add_parallel_residual(config.use_parallel_residual)
    else:
        writer.add_layer_norm_rms_eps(config.rms_norm_eps)
        writer.add_head_count_kv(config.num_key_value_heads)

    rope = config.rope_parameters
    writer.add_rope_freq_base(rope["rope_theta"])
    writer.add_rope_dimension_count(_rotary_dimensions(config))
    if rope["rope_type"] in ("linear", "yarn"):  # Llama 3's scaling is a tensor
        writer.add_rope_scaling_type(RopeScalingType(rope["rope_type"]))
        factor = rope["factor"] or config.max_position_embeddings / rope["original_max_position_embeddings"]
        writer.add_rope_scaling_factor(factor)
    if rope["rope_type"] == "yarn":
        writer.add_rope_scaling_orig_ctx_len(rope["original_max_position_embeddings"])


def _context_length(config: Any) -> int:
    """Return the longest context for which llama.cpp computes the same model.

    It has no sliding window for these architectures, so a model with one is limited to its first window.
    """
    layer_types = getattr(config, "layer_types", None) or ()
    if config.model_type == "mistral" or "sliding_attention" in layer_types:
        window = getattr(config, "sliding_window", None)
        if window:
            return min(config.max_position_embeddings, window)
    return config.max_position_embeddings


def _rotary_dimensions(config: Any) -> int:
    """Return the number of a head's dimensions that RoPE rotates."""
    return int(head_size(config) * config.rope_parameters.get("partial_rotary_factor", 1))


def _unsupported_settings(config: Any) -> Iterator[str]:
    """Yield a phrase for each setting that llama.cpp would ignore."""
    model_type = config.model_type
    activations = _GELU_VARIANTS if model_type == "gpt_neox" else ("silu", "swish")
    if config.hidden_act not in activations:
        yield f"hidden_act {config.hidden_act}"
    if (model_type, getattr(config, "attention_bias", None)) in (("qwen3", True), ("gpt_neox", False)):
        yield f"attention_bias {config.attention_bias}"

    head_dim = head_size(config)
    if model_type in ("qwen2", "gpt_neox") and head_dim * config.num_attention_heads != config.hidden_size:
        yield f"head_dim {head_dim}"
    rotary_dim = _rotary_dimensions(config)
    if rotary_dim % 2 or (model_type != "gpt_neox" and rotary_dim != head_dim):
        yield f"RoPE on {rotary_dim} of {head_dim} dimensions"

    rope = config.rope_parameters
    is_llama3 = rope["rope_type"] == "llama3" and ARCHITECTURES[model_type] is MODEL_ARCH.LLAMA
    if rope["rope_type"] not in ("default", "linear", "yarn") and not is_llama3:
        yield f"rope_type {rope['rope_type']}"
    if rope["rope_type"] == "yarn":
        for key, assumed in _YARN_DEFAULTS.items():
            if rope.get(key) not in (None, assumed):
                yield f"{key} {rope[key]}"
