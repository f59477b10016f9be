"""Makes a scorer of texts (`extraction.py`) from a checkpoint folder. Reads safetensors only; fetches nothing."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from peers.privacy.extraction import Score, byte_tokens, causal_score
from swarm.errors import ModelError

_TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json")


def score_of(folder: Path, model: Any = None) -> Score:
    """Loads the tokenizer, and the model unless it is given. Without a tokenizer in the folder, tokens are bytes.

    Raises:
        ModelError: `transformers` cannot load the folder from safetensors.
    """
    from safetensors import SafetensorError
    from transformers import AutoModelForCausalLM, AutoTokenizer
    from transformers.utils import logging as transformers_logging

    transformers_logging.set_verbosity_error()
    transformers_logging.disable_progress_bar()
    try:
        if model is None:
            model = AutoModelForCausalLM.from_pretrained(folder, local_files_only=True, use_safetensors=True)
        if not any((folder / name).exists() for name in _TOKENIZER_FILES):
            return causal_score(model, byte_tokens)
        tokenizer: Any = AutoTokenizer.from_pretrained(folder, local_files_only=True)
    except (OSError, ValueError, KeyError, SafetensorError) as error:
        raise ModelError(
            f"{folder} cannot be loaded: {next(iter(str(error).splitlines()), 'no cause given')}"
        ) from None

    def encode(text: str) -> Sequence[int]:
        return tokenizer(text)["input_ids"]

    return causal_score(model, encode)
