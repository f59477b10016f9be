"""The configs of the models that the benchmarks of the trainer's step build. They need no weights."""

from pathlib import Path

from peers.cli.arguments import read_compact_json
from peers.models.hub import CONFIG_NAME
from peers.models.locate import resolve

SMOLLM2_NAME = "SmolLM2-135M"
SMOLLM2: dict[str, object] = {
    "model_type": "llama",
    "vocab_size": 49_152,
    "hidden_size": 576,
    "intermediate_size": 1536,
    "num_hidden_layers": 30,
    "num_attention_heads": 9,
    "num_key_value_heads": 3,
    "max_position_embeddings": 8192,
    "tie_word_embeddings": True,
}
"""The architecture of HuggingFaceTB/SmolLM2-135M."""


def read_config(model: str) -> str:
    """Return the config of a model that is given as a JSON file, a folder or a Hugging Face id.

    For an id, this downloads the config and the tokenizer, but no weights.

    Raises:
        UsageError: There is no such model.
        ModelError: The config is not JSON, or Hugging Face cannot be reached.
    """
    path = Path(model)
    if not path.is_file():
        path = resolve(model, weights=False).folder / CONFIG_NAME
    return read_compact_json(path, "--model")
