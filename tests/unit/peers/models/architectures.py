"""Configs of tiny models in today's architectures, and checkpoints of them with everything that real ones have."""

from copy import deepcopy
from pathlib import Path
from typing import Any

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, processors
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText, PreTrainedTokenizerFast

# The tokens 0 to 255 are bytes, and these two begin and end a document.
BOS = 256
EOS = 257
_SECOND_STOP_TOKEN = 260
_CHAT_TEMPLATE = "{% for m in messages %}<s>{{ m['content'] }}</s>{% endfor %}"

# Parts that several configs share.
_TOKENS = {"vocab_size": 264, "bos_token_id": BOS, "eos_token_id": EOS, "pad_token_id": EOS}
_LAYERS = _TOKENS | {"hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_attention_heads": 2}
_DENSE = _LAYERS | {"num_key_value_heads": 2, "head_dim": 16}
_ROUTED = _DENSE | {"num_experts_per_tok": 2, "output_router_logits": True, "router_aux_loss_coef": 0.1}
_VISION = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
_PATCHES = {"image_size": 28, "patch_size": 14}

_GEMMA4 = _DENSE | {
    "vocab_size_per_layer_input": 264,
    "hidden_size_per_layer_input": 8,
    "global_head_dim": 16,
    "final_logit_softcapping": 30.0,
    "num_hidden_layers": 4,
    "layer_types": ["sliding_attention", "full_attention"] * 2,
    "num_kv_shared_layers": 2,
}
_DEEPSEEK_V3 = _LAYERS | {
    "num_key_value_heads": 2,
    "n_routed_experts": 4,
    "num_experts_per_tok": 2,
    "n_group": 1,
    "topk_group": 1,
    "first_k_dense_replace": 1,
    "moe_intermediate_size": 16,
    "kv_lora_rank": 8,
    "q_lora_rank": 8,
    "qk_rope_head_dim": 8,
    "qk_nope_head_dim": 8,
    "v_head_dim": 16,
}
_MAMBA2 = _TOKENS | {
    "hidden_size": 32,
    "num_hidden_layers": 1,
    "num_heads": 4,
    "head_dim": 16,
    "n_groups": 1,
    "state_size": 8,
    "chunk_size": 16,
}

TINY_CONFIGS: dict[str, dict[str, Any]] = {
    "llama": _DENSE | {"tie_word_embeddings": True, "rope_theta": 100_000.0},
    "qwen3": _DENSE,
    "qwen3_moe": _ROUTED | {"num_experts": 4, "moe_intermediate_size": 16},
    "gemma3": {"text_config": _DENSE, "vision_config": _VISION | _PATCHES, "mm_tokens_per_image": 4},
    "gemma3_text": _DENSE,
    "gemma4": {"text_config": _GEMMA4},
    "gemma4_text": _GEMMA4,
    "olmo2": _DENSE,
    "olmoe": _ROUTED | {"num_experts": 4},
    "mixtral": _ROUTED | {"num_local_experts": 4},
    "apertus": _DENSE,
    "deepseek_v3": _DEEPSEEK_V3,
    "gpt_oss": _ROUTED | {"num_local_experts": 4},
    "gpt_neox": _LAYERS,
    "gpt2": _TOKENS | {"n_embd": 32, "n_layer": 2, "n_head": 2, "n_positions": 64},
    "mamba2": _MAMBA2,
}
"""The fields of a tiny config for each `model_type` of transformers."""

_QWEN3_5 = _DENSE | {
    "layer_types": ["linear_attention", "full_attention"],
    "linear_key_head_dim": 8,
    "linear_value_head_dim": 8,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 2,
    "rope_parameters": {
        "rope_type": "default",
        "rope_theta": 1e7,
        "partial_rotary_factor": 0.5,
        "mrope_section": [2, 1, 1],
    },
}
_QWEN_EXPERTS = {
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 16,
    "shared_expert_intermediate_size": 16,
}
_QWEN_VISION = {
    "depth": 1,
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_heads": 2,
    "out_hidden_size": 32,
    "patch_size": 2,
}
_LLAMA4_PROJECTOR = {"vision_output_dim": 16, "projector_input_dim": 16, "projector_output_dim": 16}

VISION_CONFIGS: dict[str, dict[str, Any]] = {
    "qwen3_5": {"text_config": _QWEN3_5, "vision_config": _QWEN_VISION},
    "qwen3_5_moe": {"text_config": _QWEN3_5 | _QWEN_EXPERTS, "vision_config": _QWEN_VISION},
    "llama4": {
        "text_config": _DENSE | {"intermediate_size_mlp": 48, "num_local_experts": 2},
        "vision_config": _VISION | _PATCHES | _LLAMA4_PROJECTOR,
    },
    "mistral3": {
        "text_config": _DENSE | {"model_type": "ministral3"},
        "vision_config": _VISION | _PATCHES | {"model_type": "pixtral", "head_dim": 8},
    },
}
"""Models for text and images, of which `AutoModelForCausalLM` builds only a part, or nothing."""


def write_tiny_checkpoint(name: str, folder: Path, **changes: Any) -> Path:
    """Write a bfloat16 checkpoint of the model type `name`, with these changes to its config, and return its folder.

    Like a published model, it has a tokenizer, a chat template, generation settings and a licence. The buffers that
    training changes in real models differ from a fresh model's, and need float32.
    """
    torch.manual_seed(1)
    fields = (TINY_CONFIGS | VISION_CONFIGS)[name] | changes
    config = AutoConfig.for_model(name, **deepcopy(fields))
    auto_class = AutoModelForImageTextToText if name in VISION_CONFIGS else AutoModelForCausalLM
    model = auto_class.from_config(config, dtype=torch.bfloat16)
    for buffer_name, buffer in model.named_buffers():
        if buffer_name.endswith(("layer_scalar", "e_score_correction_bias")):
            buffer.data = torch.rand(buffer.shape)
    model.generation_config.update(eos_token_id=[EOS, _SECOND_STOP_TOKEN], do_sample=True, temperature=0.6)

    model.save_pretrained(folder)
    _write_byte_tokenizer(folder)
    (folder / "LICENSE").write_text("Keep this notice.\n")
    (folder / "README.md").write_text("---\nlicense: apache-2.0\n---\nA tiny model.\n")
    return folder


def _write_byte_tokenizer(folder: Path) -> None:
    """Write a tokenizer with one token for each byte, which puts BOS before every text."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({letter: token for token, letter in enumerate(alphabet)}, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens(["<s>", "</s>"])
    tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", BOS)])

    wrapped = PreTrainedTokenizerFast(tokenizer_object=tokenizer, bos_token="<s>", eos_token="</s>")
    wrapped.chat_template = _CHAT_TEMPLATE
    wrapped.save_pretrained(folder)
