"""The architectures that GGUF is written for, and their hyperparameters in llama.cpp's terms.

A setting that llama.cpp would ignore is refused: the file would load, and compute another model.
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
"""By transformers' `model_type`."""
_GELU = ("gelu", "gelu_new", "gelu_fast", "gelu_pytorch_tanh")
"""llama.cpp has one approximation for all of them."""
_YARN = {"beta_fast": 32, "beta_slow": 1, "truncate": True, "attention_factor": None, "mscale_all_dim": None}
"""The values that llama.cpp assumes."""


def unsupported(subject: str) -> ModelError:
    return ModelError(f"GGUF is not written for {subject}: export with --format hf, and try llama.cpp's own converter")


def read_config(config_json: str | bytes) -> Any:
    """The config as transformers understands it, with all defaults. Raises ModelError unless it is convertible."""
    try:
        fields = json.loads(config_json)
        kind = str(fields.pop("model_type"))
    except (ValueError, KeyError, TypeError, AttributeError):
        raise unsupported("a model without a transformers config") from None
    if kind not in ARCHITECTURES:
        raise unsupported(f"{kind} models, only for {', '.join(ARCHITECTURES)}")

    from huggingface_hub.errors import StrictDataclassError
    from transformers import AutoConfig

    try:
        config = AutoConfig.for_model(kind, **fields)
    except (ValueError, KeyError, TypeError, StrictDataclassError) as error:
        raise ModelError(f"transformers refuses the model's config: {error}") from None
    if unknown := list(_unknown_settings(config)):
        raise unsupported(f"{kind} models with {' and '.join(unknown)}")
    return config


def head_size(config: Any) -> int:
    return getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads


def add_hyperparameters(writer: GGUFWriter, config: Any) -> None:
    writer.add_vocab_size(config.vocab_size)
    # llama.cpp slides no window in these architectures, so it computes the same model only within the first one.
    slides = config.model_type == "mistral" or "sliding_attention" in (getattr(config, "layer_types", None) or ())
    window = getattr(config, "sliding_window", None) if slides else None
    writer.add_context_length(min(config.max_position_embeddings, window or config.max_position_embeddings))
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
    writer.add_rope_dimension_count(_rotated(config))
    if rope["rope_type"] in ("linear", "yarn"):  # Llama 3's scaling is a tensor
        writer.add_rope_scaling_type(RopeScalingType(rope["rope_type"]))
        factor = rope["factor"] or config.max_position_embeddings / rope["original_max_position_embeddings"]
        writer.add_rope_scaling_factor(factor)
    if rope["rope_type"] == "yarn":
        writer.add_rope_scaling_orig_ctx_len(rope["original_max_position_embeddings"])


def _rotated(config: Any) -> int:
    """Number of a head's dimensions that RoPE turns."""
    return int(head_size(config) * config.rope_parameters.get("partial_rotary_factor", 1))


def _unknown_settings(config: Any) -> Iterator[str]:
    kind, rope = config.model_type, config.rope_parameters
    if config.hidden_act not in (_GELU if kind == "gpt_neox" else ("silu", "swish")):
        yield f"hidden_act {config.hidden_act}"
    if (kind, getattr(config, "attention_bias", None)) in (("qwen3", True), ("gpt_neox", False)):
        yield f"attention_bias {config.attention_bias}"
    if kind in ("qwen2", "gpt_neox") and head_size(config) * config.num_attention_heads != config.hidden_size:
        yield f"head_dim {head_size(config)}"
    if _rotated(config) % 2 or (kind != "gpt_neox" and _rotated(config) != head_size(config)):
        yield f"RoPE on {_rotated(config)} of {head_size(config)} dimensions"
    is_llama3 = rope["rope_type"] == "llama3" and ARCHITECTURES[kind] is MODEL_ARCH.LLAMA
    if rope["rope_type"] not in ("default", "linear", "yarn") and not is_llama3:
        yield f"rope_type {rope['rope_type']}"
    if rope["rope_type"] == "yarn":
        yield from (f"{key} {rope[key]}" for key, usual in _YARN.items() if rope.get(key) not in (None, usual))
