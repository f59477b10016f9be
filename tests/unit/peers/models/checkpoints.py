"""Writes a small checkpoint as `transformers` does: a Llama in several files, with a BPE tokenizer of its own."""

import random
from pathlib import Path

import torch
from tokenizers import Tokenizer, decoders, models, pre_tokenizers, trainers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

VOCABULARY = 320
_COMMON_WORDS = ("the", "a", "river", "stone", "cloud", "loom", "thread", "weaves", "holds")
_WORDS = (*_COMMON_WORDS, "über", "naïve", "山", "川", "small", "old", "bright")


def random_sentences(random: random.Random, count: int) -> list[str]:
    """Return made-up sentences of eight words, some of them not ASCII."""
    return [" ".join(random.choices(_WORDS, k=8)).capitalize() + "." for _ in range(count)]


def write_llama_checkpoint(folder: Path) -> Path:
    """Write the checkpoint, with the same bytes every time, and return its folder. Its token 0 is EOS."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=VOCABULARY,
        special_tokens=["<|end|>"],
        initial_alphabet=pre_tokenizers.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer.train_from_iterator(random_sentences(random.Random(0), 300), trainer)
    wrapped = PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<|end|>")

    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=1,
        max_position_embeddings=64,
        tie_word_embeddings=True,
        bos_token_id=None,
        eos_token_id=0,
    )
    model = LlamaForCausalLM(config)

    model.save_pretrained(folder, max_shard_size="60KB")
    wrapped.save_pretrained(folder)
    return folder
