"""Writes a tiny base model whose weights are set by hand, so that it answers every question with the letter "k"."""

from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from tests.unit.peers.models.chat_tokenizers import CHATML, write_chat_tokenizer

TURN_END = "<|over|>"
"""The token that ends a turn. The usual <|im_end|> would test nothing, because llama.cpp recognises it by its text."""
TURN_END_ID = 4
TEMPLATE = CHATML.replace("<|im_end|>", TURN_END)
CONFIGURED_STOP_IDS = [0, 8, 9]
"""The stop tokens in the model's settings. As in many base models, the end of a turn is not among them."""
_UNUSED_TOKEN_ID = 2


def write_one_letter_model(
    folder: Path, template: str = TEMPLATE, *, bos: bool = False, is_learnt: bool = True
) -> Path:
    """Write a model that generates "k" and `TURN_END` in turn until it is stopped, and return its folder.

    Args:
        bos: Whether the tokenizer puts a BOS token before every text.
        is_learnt: If False, `TURN_END` looks as if the model had never been trained on it.
    """
    tokenizer = AutoTokenizer.from_pretrained(write_chat_tokenizer(folder, template, [TURN_END], bos=bos))
    letter_id = tokenizer.convert_tokens_to_ids("k")
    shape = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = AutoConfig.for_model("llama", vocab_size=320, eos_token_id=CONFIGURED_STOP_IDS, **shape)
    torch.manual_seed(0)
    model: Any = AutoModelForCausalLM.from_config(config)

    # The first hidden feature outweighs all others. It is negative after "k", and positive after any other token.
    embedding = model.model.embed_tokens.weight.data
    embedding[:, 0] = 50
    embedding[letter_id, 0] = -50
    # The output layer predicts "k" if that feature is positive, and the end of the turn if it is negative.
    output_layer = model.lm_head.weight.data
    output_layer[letter_id, 0] = 5
    output_layer[TURN_END_ID, 0] = -5
    if not is_learnt:
        # Tokens that never occur in training end up with nearly the same row.
        output_layer[TURN_END_ID] = output_layer[_UNUSED_TOKEN_ID]

    model.save_pretrained(folder)
    return folder
