"""The tokenizer of a model folder that leaves a run: the run's own, or one for bytes.

Bytes get a tokenizer that `transformers` loads by itself (`peers.data.byte_tokens`). It adds no token to the model's
vocabulary, so an adapter fits every later Shared Base.
"""

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from peers.data.byte_tokens import CHAT_TEMPLATE, END, PAD, byte_tokenizer, byte_vocabulary
from peers.data.tokens import boundary_of, read_tokenizer
from peers.models.reading import Reading

Encode = Callable[[bytes], Sequence[int]]


def write_tokenizer(folder: Path, longest: int) -> None:
    """Writes tokenizer.json and the files beside it. `longest` is the model's context length in tokens."""
    from transformers import PreTrainedTokenizerFast

    wrapped = PreTrainedTokenizerFast(
        tokenizer_object=byte_tokenizer(),
        eos_token=END,
        pad_token=PAD,
        clean_up_tokenization_spaces=False,
        model_max_length=longest,
        chat_template=CHAT_TEMPLATE,
    )
    wrapped.save_pretrained(folder)


def reading_of(folder: Path, config: Any) -> Reading:
    """The tokenizer and rules by which the model in a folder reads text. Raises ModelError."""
    if _is_ours(folder):
        return Reading(None, None, 0)
    return Reading(folder, read_tokenizer(folder), boundary_of(config))


def encoder(reading: Reading) -> Encode:
    """A function from text to tokens. Where tokens are not bytes, it skips bytes that are not UTF-8."""
    words = reading.words
    if words is None:
        return list
    return lambda text: words.encode(text.decode("utf-8", "ignore"))


def _is_ours(folder: Path) -> bool:
    """Whether a folder's tokenizer is the one that `write_tokenizer` writes."""
    try:
        vocabulary = json.loads((folder / "tokenizer.json").read_bytes())["model"]["vocab"]
    except (OSError, ValueError, KeyError, TypeError):
        return False
    return vocabulary == byte_vocabulary()
