"""The models of the checks, by size."""

_PER_WIDTH = 12.25
"""A layer's parameters, in squares of its width: attention has 4, and the inner layer 3 times 2.75."""


def config_of(millions: int) -> dict[str, object]:
    """Return the config of a decoder with about this many million parameters."""
    width = next(
        width for width in (1024, 768, 512, 256) if millions * 1e6 >= 5 * _PER_WIDTH * width**2 or width == 256
    )
    return {
        "model_type": "llama",
        "vocab_size": 256,
        "hidden_size": width,
        "intermediate_size": 11 * width // 4,
        "num_hidden_layers": max(1, round(millions * 1e6 / (_PER_WIDTH * width**2))),
        "num_attention_heads": width // 64,
        "num_key_value_heads": width // 64,
        "max_position_embeddings": 64,
        "tie_word_embeddings": True,
    }
