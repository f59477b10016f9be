"""The smallest model with which commands can found a run."""

import json
from pathlib import Path

TINY_CONFIG = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
}


def write_tiny_config(folder: Path) -> Path:
    path = folder / "model.json"
    path.write_text(json.dumps(TINY_CONFIG))
    return path
