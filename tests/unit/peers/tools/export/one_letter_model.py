"""Writes a small base model."""

from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from tests.unit.peers.models.chat_tokenizers import CHATML, write_chat_tokenizer

TURN_END, TURN_END_ID = "<|over|>", 4
"""llama.cpp would know <|im_end|> by its text."""
TEMPLATE = CHATML.replace("<|im_end|>", TURN_END)


def write_one_letter_model(
    folder: Path, template: str = TEMPLATE, *, bos: bool = False, is_learnt: bool = True
) -> Path:
    """Writes "k" and the end of a turn again and again. Its settings name three other stop tokens."""
    k = AutoTokenizer.from_pretrained(
        write_chat_tokenizer(folder, template, [TURN_END], bos=bos)
    ).convert_tokens_to_ids("k")
    shape = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    torch.manual_seed(0)
    config = AutoConfig.for_model("llama", vocab_size=320, eos_token_id=[0, 8, 9], **shape)
    model: Any = AutoModelForCausalLM.from_config(config)
    embedding = model.model.embed_tokens.weight.data
    head = model.lm_head.weight.data
    embedding[:, 0], embedding[k, 0], head[k, 0], head[TURN_END_ID, 0] = 50, -50, 5, -5
    if not is_learnt:
        head[TURN_END_ID] = head[2]
    model.save_pretrained(folder)
    return folder
