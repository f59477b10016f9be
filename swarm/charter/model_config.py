"""Reads and changes the fields of a `transformers` config, without importing that library."""

from typing import Any

Config = dict[str, Any]

_CONTEXT = ("max_position_embeddings", "n_positions", "max_seq_len")


def text_config(config: Config) -> Config:
    """The fields of the language model, which a model for text and images holds one level down."""
    inner = config.get("text_config")
    return config | inner if isinstance(inner, dict) else config


def context_of(config: Config) -> int | None:
    """The longest sequence that a model is made for, in tokens; None if its config names none."""
    lengths = map(text_config(config).get, _CONTEXT)
    return next((length for length in lengths if isinstance(length, int) and length > 0), None)


def with_tokens(config: Config, tokens: Config) -> Config:
    """A new model's config for another tokenizer, without a pad token that lies beyond its vocabulary."""
    pad = text_config(config).get("pad_token_id")
    tokens = tokens | {"pad_token_id": pad if isinstance(pad, int) and pad < tokens["vocab_size"] else None}
    inner = config.get("text_config")
    return config | ({"text_config": inner | tokens} if isinstance(inner, dict) else {}) | tokens
